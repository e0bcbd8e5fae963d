"""The consumer side of the client.

The application iterates over a `Subscription` to get events. In the background, the client
subscribes on every node that leads one of the topic's partitions. Received events wait in a buffer
whose size is limited by flow control.
"""
