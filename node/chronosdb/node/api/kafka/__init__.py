"""What only the operations of Kafka clients need."""
