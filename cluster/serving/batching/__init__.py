"""The Batcher deployment, which queues sequences and batches them for replicas, and its client."""
