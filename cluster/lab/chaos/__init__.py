"""The fault injection soak test behind `reward-cluster chaos`."""
