"""Replication of partition logs from a leader to its followers."""
