"""Wiring, startup and shutdown of a standalone or clustered node."""
