"""Reward hooks, one module per trainer. Importing a hook does not import its trainer."""
