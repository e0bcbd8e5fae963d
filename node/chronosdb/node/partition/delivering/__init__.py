"""Delivery of fired events to consumer groups: turns, leases, limits, failures and withdrawals.

Start with `dispatcher.py`, which gives each of a partition's groups its turns. In a turn,
`sender.py` leases events to the group's members and sends them. `group.py` handles the acks, nacks
and timeouts that end those leases. The state machine behind each group is a `GroupQueue` of
`chronosdb.sched`.
"""
