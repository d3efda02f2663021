"""Training of policies (RAFT, iterative DPO, PPO) and of Bradley-Terry reward models."""

import cluster.engine  # noqa: F401 - sets OpenMP's wait policy before torch is imported
