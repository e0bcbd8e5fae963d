"""The consumer side of the client.

The application iterates over a `Subscription`. Its `Membership` keeps a `NodeSubscription` on each
partition leader. Deliveries wait in an `Inbox`, bounded by `Credits`.
"""
