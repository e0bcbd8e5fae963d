"""The Kafka protocol. Imported only when `kafka_listen` is set, because it needs an extra."""
