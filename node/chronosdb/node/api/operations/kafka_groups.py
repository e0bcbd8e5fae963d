"""Operations on the membership and offsets of Kafka consumer groups.

A Kafka group may span topics, and any member may come to assign all of them. Membership therefore
needs `consume` on the group in every topic that a member subscribes to.

Only `find_coordinator` and `committed_offsets` work on nodes other than the group's coordinator.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from chronosdb.node.api.access import Action, Kind, Needs, Permission, Resource
from chronosdb.node.api.base_session import BaseSession
from chronosdb.node.api.operation import operation
from chronosdb.node.api.resources import on_group, on_session
from chronosdb.node.groups.kafka.offsets import OffsetArguments
from chronosdb.node.groups.kafka.values import (
    Assignment,
    Caller,
    Description,
    GroupArguments,
    Join,
    Joined,
)
from chronosdb.node.peers.fanout_messages import Offsets


def _in_each(action: Action, topics: Iterable[str], group: str) -> Needs:
    return tuple(Permission(action, Resource(Kind.GROUP, t, group)) for t in sorted(topics))


class KafkaGroupOperations(BaseSession):
    """The `Session` methods for Kafka consumer groups."""

    def _member_topics(self, group: str) -> set[str]:
        """Return the topics that guard a group: all, if its members subscribe to none."""
        coordinator = self._backend.coordinator
        topics = set(coordinator.subscribed_topics(group))
        return {"*"} if not topics and coordinator.has_members(group) else topics

    def _as_member(self, group: str, *_args: object) -> Needs:
        return _in_each(Action.CONSUME, self._member_topics(group), group)

    def _as_new_member(self, group: str, join: Join) -> Needs:
        return _in_each(Action.CONSUME, self._member_topics(group) | join.topics or {"*"}, group)

    def _as_observer(self, group: str) -> Needs:
        return _in_each(Action.DESCRIBE, self._member_topics(group), group)

    @operation(Action.DESCRIBE, on_session, GroupArguments)
    async def find_coordinator(self, group: str) -> str:
        """Return the node that coordinates a group, or "" if there is none now."""
        return self._backend.coordinator.node_of(group)

    @operation(Action.CONSUME, on_session, GroupArguments, _as_new_member)
    async def join_kafka_group(self, group: str, join: Join) -> Joined:
        """Join a group, and wait until the other members have joined too."""
        return await self._backend.coordinator.join(group, join)

    @operation(Action.CONSUME, on_session, GroupArguments, _as_member)
    async def sync_kafka_group(
        self, group: str, caller: Caller, assignments: dict[str, Assignment]
    ) -> Assignment:
        """Wait for the caller's assignment. The group's leader passes those of all members."""
        return await self._backend.coordinator.sync(group, caller, assignments)

    @operation(Action.CONSUME, on_session, GroupArguments, _as_member)
    async def heartbeat_kafka_group(self, group: str, caller: Caller) -> None:
        """Extend a member's session. Raises GroupError if it has to join again."""
        self._backend.coordinator.heartbeat(group, caller)

    @operation(Action.CONSUME, on_session, GroupArguments, _as_member)
    async def leave_kafka_group(self, group: str, caller: Caller) -> None:
        """Remove a member from a group."""
        self._backend.coordinator.leave(group, caller)

    @operation(Action.DESCRIBE, on_session, GroupArguments, _as_observer)
    async def describe_kafka_group(self, group: str) -> Description:
        """Describe a group, omitting the committed topics that the principal may not see."""
        return self._without_hidden_topics(self._backend.coordinator.describe(group))

    @operation(Action.DESCRIBE, on_session, GroupArguments)
    async def list_kafka_groups(self) -> list[Description]:
        """Return the groups that this node coordinates and the principal may describe."""
        groups = map(self._without_hidden_topics, self._backend.coordinator.describe_all())
        return [
            group
            for group in groups
            if group.exists
            and all(self.policy.allows(self.principal, p) for p in self._as_observer(group.name))
        ]

    @operation(Action.CONSUME, on_group, OffsetArguments)
    async def commit_offsets(
        self, topic: str, group: str, caller: Caller, offsets: Offsets
    ) -> Offsets:
        """Durably store offsets by partition, and return those whose partition exists."""
        return await self._backend.offsets.commit(topic, group, caller, offsets)

    @operation(Action.DESCRIBE, on_group, OffsetArguments)
    async def committed_offsets(self, topic: str, group: str, partitions: list[int]) -> Offsets:
        """Return a group's offsets by partition; nothing if the topic or group does not exist."""
        return await self._backend.offsets.read(topic, group, partitions)

    @operation(Action.ADMINISTER, on_group, OffsetArguments)
    async def delete_offsets(self, topic: str, group: str, partitions: list[int]) -> None:
        """Delete offsets in a topic that no member of the group subscribes to."""
        await self._backend.offsets.delete(topic, group, partitions)

    def _without_hidden_topics(self, group: Description) -> Description:
        topics = group.committed_topics
        visible = [t for t in topics if self._may(Action.DESCRIBE, Kind.GROUP, t, group.name)]
        return replace(group, committed_topics=visible)
