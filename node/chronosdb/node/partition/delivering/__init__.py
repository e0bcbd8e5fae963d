"""Delivery of fired events to consumer groups: turns, leases, limits, failures and withdrawals."""
