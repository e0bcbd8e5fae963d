"""Limits on the subscriptions of a connection and of a node."""

from typing import Final

from chronosdb.wire.errors import Overloaded

#: The most subscriptions, and the most partitions of their topics when added up.
CONNECTION_MAX: Final = (16_384, 250_000)
NODE_MAX: Final = (250_000, 10_000_000)


class Tally:
    """Counts subscriptions by member id. Each takes memory in every partition of its topic."""

    def __init__(self, node: Tally | None = None) -> None:
        """Count for a connection of `node`, or for a node."""
        self._node = node
        self._partitions: dict[int, int] = {}
        self._total = 0

    def add(self, member: int, partitions: int) -> None:
        """Count a subscription, or raise Overloaded."""
        most, total = NODE_MAX if self._node is None else CONNECTION_MAX
        if len(self._partitions) >= most or self._total + partitions > total:
            raise Overloaded(
                f"this {'node' if self._node is None else 'connection'} has"
                f" {len(self._partitions)} subscriptions to {self._total} partitions, and the limits"
                f" are {most} and {total}; close some first"
            )
        if self._node is not None:
            self._node.add(member, partitions)
        self._partitions[member] = partitions
        self._total += partitions

    def remove(self, member: int) -> None:
        """Stop counting a subscription, if it is counted."""
        self._total -= self._partitions.pop(member, 0)
        if self._node is not None:
            self._node.remove(member)
