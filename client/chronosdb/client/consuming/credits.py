"""Credit-based flow control for one subscription across one or more nodes.

A credit lets a node send one event. Each credit is granted to a node, buffered, held by the
application, or spare, so the buffer never exceeds `capacity`. Credits that are not held are split
evenly between nodes, and a node's excess is recalled. If there are fewer credits than nodes, they
rotate.
"""

from __future__ import annotations

from chronosdb.wire.errors import ProtocolError


class NodeCredits:
    """The credit account of one node.

    Invariant: all counts are ≥ 0, and `granted` and `buffered` are 0 while detached.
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
        """Events that the application may get from this node before more credits are needed."""
        return self.granted + self.buffered


class Credits:
    """The credit accounts of one subscription.

    Invariant: `granted`, `buffered` and `held` are sums over all accounts, including removed ones,
    and total at most `capacity`.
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
        """The number of unallocated credits."""
        return self.capacity - self.granted - self.buffered - self.held

    @property
    def scarce(self) -> bool:
        """Whether fewer credits are available than there are nodes."""
        return self.capacity - self.held < len(self._accounts)

    @property
    def starved(self) -> bool:
        """Whether one of several nodes has no credits although some could be moved to it."""
        if len(self._accounts) < 2 or self.buffered + self.held == self.capacity:
            return False
        return any(not account.available for account in self._accounts)

    def add(self) -> NodeCredits:
        """Open an account for another node."""
        account = NodeCredits()
        self._accounts.append(account)
        self._renumber()
        return account

    def remove(self, account: NodeCredits) -> None:
        """Close a node's account. Events that the application holds still count."""
        self.detach(account)
        self._accounts.remove(account)
        self._renumber()

    def rotate(self) -> None:
        """Rotate the larger shares to the next nodes."""
        self._rotation += 1

    def share(self, account: NodeCredits) -> int:
        """Return a node's fair share of the credits that the application does not hold."""
        count = len(self._accounts)
        return (self.capacity - self.held + (account.slot - self._rotation) % count) // count

    def attach(self, account: NodeCredits) -> int:
        """Return the initial grant of a new subscription. Held events survive reconnects."""
        assert account.granted == account.buffered == 0, "the account is already attached"
        account.granted = min(self.share(account), self.spare)
        self.granted += account.granted
        return account.granted

    def detach(self, account: NodeCredits) -> None:
        """Release a node's granted and buffered credits after its subscription ends."""
        self.granted -= account.granted
        self.buffered -= account.buffered
        account.granted = account.buffered = 0

    def receive(self, account: NodeCredits, count: int) -> None:
        """Record that a node sent `count` events.

        Raises:
            ProtocolError: the node exceeded its credits.
        """
        if count > account.granted:
            raise ProtocolError(f"the node sent {count} events; it had {account.granted} credits")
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
        """Allocate and return the credits to grant a node now, possibly 0.

        Grants wait until half a share is spare, so that the node delivers in batches. To avoid
        starvation, they are immediate if the buffer is empty or the node has no credits.
        """
        if not (spare := self.spare):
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
        """Return how many credits to recall from a node because other nodes need them."""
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
            raise ProtocolError(f"the node returned {count} credits; it had {account.granted}")
        account.granted -= count
        self.granted -= count

    def _renumber(self) -> None:
        for index, account in enumerate(self._accounts):
            account.slot = index
