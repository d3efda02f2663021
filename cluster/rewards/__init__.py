"""Composite rewards that combine rules, Python functions and LLM judges. Ray is not used here."""
