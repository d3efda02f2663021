"""Reward hooks for trainers, and the code they share. Importing a hook does not import its trainer."""
