"""Reaching the node that can answer, whichever leads by now.

`cluster.py` is what the rest of the library calls: it asks, follows leaders and tries again until the
deadline. `leader_cache.py` and `metadata_refresher.py` know who leads; `pool.py` holds the connections, each of which
is one `connection.py`.
"""
