"""Splits a topic's partitions while it is in use; docs/architecture.md has the design."""
