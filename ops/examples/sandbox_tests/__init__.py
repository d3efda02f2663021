"""How `sandbox_reward.py` reads a row's tests and runs them in a sandbox."""
