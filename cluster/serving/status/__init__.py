"""The status of a service, for `reward-cluster status` and the console."""

from cluster._moved import former_module

__getattr__ = former_module(__name__)
