"""Erasure: the request that hides a key's events, and the background work that removes their bytes."""
