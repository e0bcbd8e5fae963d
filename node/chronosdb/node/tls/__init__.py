"""TLS for the listeners and the outgoing connections of a node."""
