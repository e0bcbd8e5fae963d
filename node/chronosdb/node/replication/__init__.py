"""Replication of partition logs from a leader to its followers.

`replica_manager.py` owns the node's replicas and serves the RPCs. Each `Replica` switches between
the roles in `leader.py` and `follower.py`. `sender.py` carries the leaders' records to each peer,
and `quorum.py` has the rules for when a record is committed.
"""
