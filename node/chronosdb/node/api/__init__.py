"""The operations that clients can request."""
