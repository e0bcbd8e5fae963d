"""The data directory: identity, bootstrap and the view store."""
