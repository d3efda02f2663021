"""The benchmarks behind `reward-cluster bench`."""
