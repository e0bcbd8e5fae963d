"""Requests about events that have fired: stories, dead letters, withdrawals and erasure."""
