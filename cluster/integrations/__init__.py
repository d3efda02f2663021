"""Reward hooks, and the code that they share. Importing a hook does not import its trainer."""
