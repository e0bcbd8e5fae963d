"""Operations that manage topics."""

from functools import partial

from chronosdb.node.api.access import (
    Action,
    Kind,
)
from chronosdb.node.api.base_session import BaseSession
from chronosdb.node.api.operation import operation
from chronosdb.node.api.resources import (
    on_named_topic,
    on_session,
    on_topic,
)
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.raft import TopicInfo
from chronosdb.raft.machine.settings import shown
from chronosdb.wire import messages as m
from chronosdb.wire.letters import SUFFIX


class _Replication(m.Message, frozen=True):
    replication: int


class TopicOperations(BaseSession):
    """The `Session` methods that manage topics."""

    @operation(Action.DESCRIBE, on_session, m.ListTopics, inline=True)
    async def list_topics(self) -> list[m.TopicInfo]:
        """Return the topics that the principal may describe, sorted by name."""
        return [
            self._topic_info(t) for t in self._broker.topics() if self._may_describe_topic(t.name)
        ]

    @operation(Action.DESCRIBE, on_named_topic, m.DescribeTopic, inline=True)
    async def describe_topic(self, name: str) -> m.TopicReply:
        """Return a topic's settings and partition leaders."""
        if self.forwards:  # The client may just have created the topic through another node.
            await self._broker.lookup(partial(self._broker.topic, name))
        return self._topic_reply(self._broker.topic(name))

    @operation(Action.DESCRIBE, on_named_topic, m.DescribeTopic)
    async def count_partitions(self, name: str) -> int:
        """Return a topic's partition count, which is all that routing needs of its description."""
        return (await self._broker.lookup(partial(self._broker.topic, name))).partitions

    @operation(Action.DESCRIBE, on_topic, m.LocateKey)
    async def locate_key(self, topic: str, key: bytes, partitions: int) -> list[int]:
        """Return partitions that lack a key; none to a principal that may not search by key."""
        if not any(self._may(one, Kind.TOPIC, topic) for one in (Action.READ, Action.CHANGE)):
            return []
        return await self._backend.key_places.absent(
            m.LocateKey(NO_REQUEST, topic, key, partitions)
        )

    @operation(Action.ADMINISTER, on_named_topic, m.CreateTopic)
    async def create_topic(
        self, name: str, partitions: int, settings: dict[str, int]
    ) -> m.TopicReply:
        """Create a topic, or confirm that an identical topic exists."""
        info, created = await self._broker.create_topic(name, partitions, settings)
        return self._topic_reply(info, created=created)

    @operation(Action.ADMINISTER, on_named_topic, m.CreateTopic)
    async def create_used_topic(self, name: str, partitions: int, settings: dict[str, int]) -> None:
        """Create a topic on its first use. A dead-letter topic is created as by its first letter."""
        if (
            name.endswith(SUFFIX)
            and name.removesuffix(SUFFIX) in self._backend.metadata.view.topics
        ):
            await self._broker.dead_letter_topic(name)
        else:
            await self._broker.create_topic(name, partitions, settings)

    @operation(Action.ADMINISTER, on_named_topic, m.CreateTopic, audited=False)
    async def check_new_topic(self, name: str, partitions: int, settings: dict[str, int]) -> int:
        """Check that a topic is new and valid, and return the replication factor it would get."""
        return await self._broker.check_new_topic(name, partitions, settings)

    @operation(Action.DESCRIBE, on_session, _Replication)
    async def default_topic_settings(self, replication: int = 1) -> dict[str, int]:
        """Return this node's defaults for a topic with the given replication factor."""
        return self._broker.default_settings(replication)

    @operation(Action.ADMINISTER, on_named_topic, m.UpdateTopic)
    async def update_topic(
        self, name: str, settings: dict[str, int], reset: list[str]
    ) -> m.TopicReply:
        """Change a topic's `settings`, and restore the defaults of those named in `reset`."""
        check = self._backend.schedules.check_max_delay
        return self._topic_reply(await self._broker.update_topic(name, settings, reset, check))

    @operation(Action.ADMINISTER, on_named_topic, m.UpdateTopic, audited=False)
    async def check_topic_update(
        self, name: str, settings: dict[str, int], reset: list[str]
    ) -> None:
        """Check that a topic's settings would be valid after `update_topic`."""
        self._broker.check_update(name, settings, reset, self._backend.schedules.check_max_delay)

    @operation(Action.ADMINISTER, on_named_topic, m.SplitTopic)
    async def split_topic(
        self, name: str, partitions: int, max_pause_ms: int, *, dry_run: bool = False
    ) -> m.SplitStatus:
        """Begin to multiply a topic's partitions, or only check that it can be done."""
        return await self._backend.splits.begin(name, partitions, max_pause_ms, dry_run=dry_run)

    @operation(Action.DESCRIBE, on_named_topic, m.DescribeSplit)
    async def describe_split(self, name: str) -> m.SplitStatus:
        """Return the status of a topic's present or last split."""
        return await self._backend.splits.describe(name)

    @operation(Action.ADMINISTER, on_named_topic, m.CancelSplit)
    async def cancel_split(self, name: str) -> m.SplitStatus:
        """Give up a topic's split, unless it has been committed."""
        return await self._backend.splits.cancel(name)

    @operation(Action.ADMINISTER, on_named_topic, m.DeleteTopic)
    async def delete_topic(self, name: str) -> None:
        """Delete a topic that has no consumers, with its groups and events."""
        self._backend.webhooks.check_none(name)
        await self._backend.groups.delete_topic(name)

    @operation(Action.ADMINISTER, on_named_topic, m.DeleteTopic)
    async def delete_kafka_topic(self, name: str) -> None:
        """Delete a topic as Kafka does: only native consumers prevent that."""
        self._backend.webhooks.check_none(name)
        await self._backend.groups.delete_topic(name, despite_kafka=True)

    def _topic_info(self, info: TopicInfo) -> m.TopicInfo:
        leaders = self._broker.leaders(info)
        return m.TopicInfo(
            info.name, info.partitions, shown(info.settings), leaders, info.created_ms
        )

    def _topic_reply(self, info: TopicInfo, *, created: bool = False) -> m.TopicReply:
        nodes = self._broker.addresses()
        version = self._broker.version
        is_unsure = not self._backend.has_lease()
        return m.TopicReply(NO_REQUEST, self._topic_info(info), created, nodes, version, is_unsure)
