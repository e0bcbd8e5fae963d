"""Assignment of an ordered group's partitions to its members, standalone and in a cluster."""

from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import islice
from typing import Protocol, override

from chronosdb.node.groups.subscription import Subscription
from chronosdb.raft import ClusterView
from chronosdb.sched import assign


class Owners(Protocol):
    """One node's view of which member owns each partition of an ordered group."""

    def name(self, member: Subscription) -> str:
        """Return a sortable name that is unique within the member's group."""
        ...

    def of(
        self,
        topic: str,
        group: str,
        *,
        partitions: Sequence[int],
        members: Collection[str],
        current: Mapping[int, str],
    ) -> Mapping[int, str]:
        """Map partitions to the group members that own them, for members connected to this node.

        A partition whose owner has not connected yet is omitted, and delivers nothing meanwhile.
        """
        ...

    def members_changed(self) -> None:
        """React to a consumer joining or leaving a group on this node."""
        ...


class StandaloneOwners(Owners):
    """Assigns partitions locally, among the members of a standalone node."""

    @override
    def name(self, member: Subscription) -> str:
        """Return the member's name, preferring the one that its client chose.

        A stable name lets a reconnecting client replace its stale subscription.
        """
        return member.member or f"{member.id:020d}"

    @override
    def of(
        self,
        topic: str,
        group: str,
        *,
        partitions: Sequence[int],
        members: Collection[str],
        current: Mapping[int, str],
    ) -> Mapping[int, str]:
        # With more members than partitions, the others would get none.
        owners = {name for name in current.values() if name in members}
        return assign(partitions, sorted(owners.union(islice(members, len(partitions)))), current)

    @override
    def members_changed(self) -> None:
        pass


class ClusterOwners(Owners):
    """Reads partition owners from the assignment in the cluster metadata."""

    def __init__(self, me: str, view: Callable[[], ClusterView]) -> None:
        self._me = me
        self._view = view
        #: Called when the local members change.
        self.on_members: Callable[[], None] = lambda: None

    @override
    def name(self, member: Subscription) -> str:
        return member.member or f"{self._me}/{member.id}"

    @override
    def of(
        self,
        topic: str,
        group: str,
        *,
        partitions: Sequence[int],
        members: Collection[str],
        current: Mapping[int, str],
    ) -> Mapping[int, str]:
        info = self._view().groups.get((topic, group))
        owners = () if info is None else info.owners
        named = ((p, owners[p]) for p in partitions if p < len(owners))
        return {partition: owner for partition, owner in named if owner in members}

    @override
    def members_changed(self) -> None:
        self.on_members()
