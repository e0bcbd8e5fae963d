"""Consumer groups of Kafka clients, which assign partitions themselves and commit offsets."""
