"""The consumer side of the client.

The application iterates over a `Subscription` to get events. In the background, the client
subscribes on every node that leads one of the topic's partitions. Received events wait in a buffer
whose size is limited by flow control.

The package uses these terms:

- A *chunk* is the events of one `Deliver` message, and a *slice* is a range of them.
- An event is *buffered* until the application takes it, and then *held* until it is *settled*:
  acked, nacked or released. To *release* an event is to return it without counting a failure.
- A *credit* lets a node send one event. A *lease* is the time that the consumer has to settle it.
- A *reserved* event was prefetched by `poll(reserve=True)`, and has not started.
- Some events need a *claim* from the node before they start: those of a limited key, and
  *suspects*, which may have crashed a consumer.

`Subscription` takes events from the `Inbox`. `Membership` keeps a `NodeSubscription` on each
leader, which fills the inbox and has an `Attachment` for its current connection.
"""
