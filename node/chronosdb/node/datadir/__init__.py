"""The data directory: its identity, its initialization, and the store of log-derived state."""
