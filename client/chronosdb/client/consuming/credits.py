"""Credit-based flow control for one subscription across one or more nodes.

A credit lets a node send one event, and can be reused once that event is acked or nacked. The total
bounds the client's buffer. Credits are split evenly between the nodes. If there are fewer credits
than nodes, the nodes take turns.
"""

from typing import Final

from chronosdb.wire.errors import ProtocolError

#: A node gets no further credits while it has at least this many times the number of spare ones.
_PLENTY: Final = 32


class NodeCredits:
    """The flow-control counters that a consumer keeps for one node.

    Invariant: no counter is negative. While the consumer is not subscribed on the node, the node
    has no credits and no buffered events.
    """

    __slots__ = ("buffered", "granted", "held", "slot")

    def __init__(self) -> None:
        #: The node may still send this many events.
        self.granted = 0
        #: Events received and not handed out.
        self.buffered = 0
        #: Events handed to the application and not settled.
        self.held = 0
        #: This account's index in `Credits._accounts`.
        self.slot = 0

    @property
    def available(self) -> int:
        """The number of events that this node can supply without new flow-control credits.

        This counts the node's events in the client's buffer and those that it may still send.
        """
        return self.granted + self.buffered


class Credits:
    """A subscription's flow-control credits, tracked per node. A credit allows one unacked event.

    Invariant: credits granted to nodes, events buffered and events held by the application total at
    most `capacity`, or else it was lowered and nothing is granted until they do. Held events count
    even after their node is removed.
    """

    __slots__ = ("_accounts", "_rotation", "buffered", "capacity", "granted", "held")

    def __init__(self, capacity: int) -> None:
        assert capacity > 0, "capacity must be positive"
        self.capacity = capacity
        self.granted = 0
        self.buffered = 0
        self.held = 0
        self._accounts: list[NodeCredits] = []
        #: Selects the nodes that get the remainder when shares are unequal.
        self._rotation = 0

    @property
    def spare(self) -> int:
        """The number of free flow-control credits, which can still be granted to nodes."""
        return self.capacity - self.granted - self.buffered - self.held

    @property
    def scarce(self) -> bool:
        """Whether there are more nodes than flow-control credits to share among them."""
        return self.capacity - self.held < len(self._accounts)

    @property
    def starved(self) -> bool:
        """Whether some node has no flow-control credits and could be given unused ones."""
        if len(self._accounts) < 2 or self.buffered + self.held >= self.capacity:
            return False
        return any(not account.available for account in self._accounts)

    def has_no_grant(self) -> bool:
        """Tell quickly that `next_grant` would return 0, as for most events of an only node."""
        spare = self.capacity - self.granted - self.buffered - self.held
        return self.buffered > 0 and 2 * spare < self.capacity and len(self._accounts) == 1

    def add(self) -> NodeCredits:
        """Start tracking flow-control credits for another node, and return its counters."""
        account = NodeCredits()
        self._accounts.append(account)
        self._renumber()
        return account

    def remove(self, account: NodeCredits) -> None:
        """Remove a node from flow control, and free its credits.

        Events that the application is still processing keep their credits.
        """
        self.detach(account)
        self._accounts.remove(account)
        self._renumber()

    def rotate(self) -> None:
        """Rotate which nodes get the remainder when flow-control credits are divided up."""
        self._rotation += 1

    def share(self, account: NodeCredits) -> int:
        """Return a node's fair share of the flow-control credits.

        Events that the application is processing hold one credit each. The remaining credits are
        split evenly between the nodes.
        """
        count = len(self._accounts)
        free = max(0, self.capacity - self.held)
        return (free + (account.slot - self._rotation) % count) // count

    def attach(self, account: NodeCredits) -> int:
        """Reserve a node's initial flow-control credits, and return their number.

        Called when the consumer subscribes on that node. Each credit lets the node send one event.
        """
        assert account.granted == account.buffered == 0, "the account is already attached"
        account.granted = max(0, min(self.share(account), self.spare))
        self.granted += account.granted
        return account.granted

    def detach(self, account: NodeCredits) -> None:
        """Free a node's flow-control credits after the consumer has unsubscribed from that node.

        Only events that the application is still processing keep their credits.
        """
        self.granted -= account.granted
        self.buffered -= account.buffered
        account.granted = account.buffered = 0

    def receive(self, account: NodeCredits, count: int) -> None:
        """Record that a node sent `count` events.

        Raises:
            ProtocolError: the node exceeded its credits.
        """
        if count > account.granted:
            raise ProtocolError(
                f"flow control violated: the node sent {count} events;"
                f" it had {account.granted} credits"
            )
        account.granted -= count
        account.buffered += count
        self.granted -= count
        self.buffered += count

    def hand_out(self, account: NodeCredits, count: int) -> None:
        """Record that buffered events were handed to the application."""
        assert count <= account.buffered, "handed out more events than are buffered"
        account.buffered -= count
        account.held += count
        self.buffered -= count
        self.held += count

    def settle(self, account: NodeCredits, count: int) -> None:
        """Record that the application acked or nacked events."""
        assert count <= account.held, "an event was settled twice"
        account.held -= count
        self.held -= count

    def next_grant(self, account: NodeCredits) -> int:
        """Reserve the flow-control credits to send to a node now; return their number, possibly 0.

        Return 0 while only a few credits are spare, so that the node later delivers a larger batch.
        This does not apply if the client's buffer is empty, or if the node has neither credits nor
        buffered events. Also return 0 if the node has so many credits that a few more are not worth
        a message.
        """
        spare = self.spare
        if spare * _PLENTY <= account.granted:
            return 0
        available = account.granted + account.buffered
        if available and self.buffered and 2 * spare * len(self._accounts) < self.capacity:
            return 0
        due = min(self.share(account) - available, spare)
        if due <= 0:
            return 0
        account.granted += due
        self.granted += due
        return due

    def excess(self, account: NodeCredits) -> int:
        """Return how many unused flow-control credits a node should give back for other nodes."""
        deficit = sum(max(0, self.share(other) - other.available) for other in self._accounts)
        if deficit <= self.spare:
            return 0
        return max(0, min(account.granted, account.available - self.share(account)))

    def recalled(self, account: NodeCredits, count: int) -> None:
        """Record that a node returned `count` credits.

        Raises:
            ProtocolError: the node returned more credits than it had.
        """
        if count > account.granted:
            raise ProtocolError(
                f"flow control violated: the node returned {count} credits;"
                f" it had {account.granted} credits to return"
            )
        account.granted -= count
        self.granted -= count

    def _renumber(self) -> None:
        for index, account in enumerate(self._accounts):
            account.slot = index
