"""The node's time, and ways to wait for it."""
