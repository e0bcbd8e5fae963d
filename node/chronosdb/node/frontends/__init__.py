"""Client listeners: connections, encoding and backpressure."""
