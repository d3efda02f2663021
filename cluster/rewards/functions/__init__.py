"""Loads reward functions, and calls each in the convention that it was written for."""
