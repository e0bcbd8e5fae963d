"""The client operations, by subject. `Session` combines them."""
