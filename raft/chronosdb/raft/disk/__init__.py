"""Durable Raft state: term and vote, journal and snapshot."""
