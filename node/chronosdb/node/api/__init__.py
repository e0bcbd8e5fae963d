"""The service API: every client operation, independent of the protocol that requests it."""
