"""Assignment of an ordered group's partitions to its members, standalone and in a cluster."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Protocol

from typing_extensions import override

from chronosdb.node.groups.subscription import Subscription
from chronosdb.raft import ClusterView
from chronosdb.sched import assign


class Owners(Protocol):
    """The owners of partitions, as one node knows them."""

    def name(self, member: Subscription) -> str:
        """What a member is called; no other member of its group is. Names sort in one order."""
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
        """The owner of each of these partitions; the members that are here are `members`.

        One that is not among them is waited for: nobody else is sent its partitions.
        """
        ...

    def members_changed(self) -> None:
        """The members here are others than they were."""
        ...


class StandaloneOwners(Owners):
    """A node alone gives the partitions to the members that it has."""

    @override
    def name(self, member: Subscription) -> str:
        """Who has one comes back under it before the loss of its connection is noticed."""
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
        return assign(partitions, sorted(members), current)

    @override
    def members_changed(self) -> None:
        """Nobody else need know."""


class ClusterOwners(Owners):
    """Implements `Owners`. A partition whose owner is not here now is sent to nobody."""

    def __init__(self, me: str, view: Callable[[], ClusterView]) -> None:
        self._me = me
        self._view = view
        #: Told when the members here are others than they were.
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
