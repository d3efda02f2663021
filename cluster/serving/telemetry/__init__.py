"""What the service's processes emit: Prometheus metrics and logs."""
