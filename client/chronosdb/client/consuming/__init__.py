"""Taking part in a group: from a subscription down to the leases it keeps up.

`subscription.py` is what the application iterates over. Below it `membership.py` takes a `node_subscription.py` at
each node that leads something; what arrives waits in `inbox.py`, bounded by `credits.py`.
"""
