"""The broker: topics, groups, and access to the partitions that this node leads."""

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from chronosdb.common.retention import window_warning
from chronosdb.node.broker.dead_letters import DeadLetterPublisher
from chronosdb.node.broker.effect_gate import EffectGate
from chronosdb.node.broker.opener import PartitionOpener
from chronosdb.node.broker.partition_manager import PartitionHooks, PartitionManager
from chronosdb.node.broker.relay import EffectRelay
from chronosdb.node.broker.router import DENIAL, Router
from chronosdb.node.broker.topic_rules import (
    CursorBudget,
    check_bounds,
    check_min_insync,
    check_settings,
    check_standalone,
    check_topic,
    default_settings,
    exists_as_requested,
    with_replication,
)
from chronosdb.node.controller.topic_updates import (
    DURABILITY,
    RETENTION,
    align_dead_letter_topic,
    update_topic,
)
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.partition import Partition, options_for, policy_for, retention_for
from chronosdb.node.partition.trimming.limits import RetentionLimits
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.node.replication.follower_reads import FollowerReads
from chronosdb.node.runtime import errors
from chronosdb.node.runtime.concurrency.future import await_callback
from chronosdb.node.runtime.concurrency.locks import KeyedLock
from chronosdb.node.runtime.errors import no_topic
from chronosdb.node.runtime.resources.gc_tuning import drop_frames
from chronosdb.raft import (
    CreateTopic,
    DeleteGroup,
    DeleteTopic,
    GroupInfo,
    PutGroup,
    TopicInfo,
    groups_of,
)
from chronosdb.raft.machine.settings import follows_cluster
from chronosdb.sched import RetryPolicy
from chronosdb.wal import DiskFull, Log
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, Conflict, NotFound, Overloaded
from chronosdb.wire.letters import SUFFIX

logger = logging.getLogger(__name__)


#: How long the deletion of a topic waits for its files to be removed. The removal then goes on alone.
_REMOVAL_WAIT_S: Final = 1.0

#: Logs the transactions that have no input event. It holds no events.
TRANSACTION_TOPIC: Final = "_transactions"
#: Logs Kafka transactions, with a copy of their records. It holds no events either.
KAFKA_TRANSACTION_TOPIC: Final = "_kafka_transactions"
#: As long as a transaction can last, so that every repeated batch is recognized.
_KAFKA_TRANSACTION_WINDOW_MS: Final = 3_600_000


class Broker:
    """Topics and partitions of one node."""

    def __init__(
        self,
        metadata: Metadata,
        partition_manager: PartitionManager,
        opener: PartitionOpener,
        fanout: Fanout,
    ) -> None:
        self._metadata = metadata
        self._partition_manager = partition_manager
        self._standalone = not fanout.has_peers
        self._defaults = opener.defaults
        #: Counters since this node started.
        self.node_counters = opener.node_counters
        self._nursery: trio.Nursery | None = None
        #: Held while a topic is created or deleted, or its partitions are opened.
        self._changing = KeyedLock[str]()
        self._fanout = fanout
        fanout.serve(m.DescribeTopic, self._confirm_topic)
        self.router = Router(self, metadata, fanout, opener.forwarding)
        self.dead_letters = DeadLetterPublisher(self, self.router)
        self.relay = EffectRelay(self, self.router)
        self.effect_gate = EffectGate(metadata)
        self._cursors = CursorBudget(self._defaults.cursor_bytes)
        self._stopping = False
        opener.on_dead_letters = self.dead_letters.post

    @property
    def hooks(self) -> PartitionHooks:
        """Callbacks for partition lifecycle events. Set them before `run`."""
        return self._partition_manager.hooks

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        """Serve this node's partitions until stopped; signal startup once they are open."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                await nursery.start(self._partition_manager.run)
                nursery.start_soon(self.dead_letters.run)
                nursery.start_soon(self.relay.run)
                task_status.started()
        finally:
            self._nursery = None  # After a failure, requests of peers can still arrive.

    def stop(self) -> None:
        """Begin a graceful stop. Each partition first finishes the requests that it has queued."""
        self._stopping = True
        self.dead_letters.stop()
        self.relay.stop()
        self._partition_manager.stop()

    def topics(self) -> list[TopicInfo]:
        """Return all topics, sorted by name."""
        return [info for _, info in sorted(self._metadata.view.topics.items())]

    def topic(self, name: str) -> TopicInfo:
        """Return a topic's metadata, or raise NotFound."""
        info = self._metadata.view.topics.get(name)
        if info is None:
            raise no_topic(name, "; create it first (create_topic)")
        return info

    async def lookup[T](self, find: Callable[[], T]) -> T:
        """Run the metadata lookup `find`; on NotFound, catch up with the Raft leader and retry.

        Raises:
            NotFound: the object is not in the latest metadata either.
        """
        try:
            return find()
        except NotFound:
            pass
        if not self._standalone:
            await self._metadata.read()
        return find()

    def check_denial(
        self, error: NotFound, reply: Callable[[ChronosError], None], *, is_routed: bool
    ) -> None:
        """Pass `error` to `reply`, or Overloaded if it denies a topic that the Raft leader has.

        Most nodes learn of a new topic after that leader. It is asked only if there is a sign of that:
        this node has unapplied entries, or the request `is_routed`, so that its client knows the topic.
        Unlike `lookup`, this writes no Raft entry.
        """
        topic = error.details.get("topic", "")
        metadata = self._metadata
        leader = metadata.leader or self._fanout.me
        may_lag = (is_routed or metadata.has_unapplied) and not metadata.is_lost()

        async def ask() -> None:
            try:
                await self.router.request(
                    leader, m.DescribeTopic(NO_REQUEST, topic), m.Done, DENIAL
                )
            except ChronosError:
                reply(error)
            else:
                reply(Overloaded(f"this node does not know the new topic {topic!r} yet; try again"))

        if topic and may_lag and leader != self._fanout.me and self._nursery and not self._stopping:
            self._nursery.start_soon(ask)
        else:
            reply(error)

    async def _confirm_topic(self, _node: str, request: m.DescribeTopic) -> m.Done:
        self.topic(request.name)
        return m.Done(NO_REQUEST)

    def partition(
        self, topic: str, index: int, expected_count: int = 0, *, to_publish: bool = False
    ) -> Partition:
        """Return a partition led by this node.

        `expected_count` is the partition count that the client routed with; 0 skips that check.
        `to_publish` promises that the caller only adds events, which is safe sooner after a crash.

        Raises:
            NotFound: no such topic or partition, or a wrong count (the details give the right one).
            NotLeader: another node leads the partition; the details give its address.
            Overloaded: the partition has no leader yet.
        """
        info = self.topic(topic)
        if expected_count and expected_count != info.partitions:
            # The client routed with the count from before a split, or of a deleted topic.
            was_split = any(split.partitions == expected_count for split in info.past_splits)
            raise NotFound(
                f"topic {topic!r} has {info.partitions} partitions, not {expected_count};"
                " refresh its metadata and retry",
                details={"partitions": info.partitions}
                | ({"was_split": True} if was_split else {}),
            )
        partition = self._partition_manager.leading(info, index)
        if partition is None and to_publish:
            partition = self._partition_manager.accepting(info, index)
        if partition is not None and partition.ancestry.partitions == info.partitions:
            return partition
        if partition is not None or (info.is_sealing and index >= info.partitions):
            raise Overloaded(f"topic {topic!r} is being split; try again", details={"leader": ""})
        if index < info.partitions:
            raise self._partition_manager.not_leader_error(info, index)
        raise NotFound(
            f"topic {topic!r} has {info.partitions} partitions; there is no partition {index}"
        )

    def committed(self, info: TopicInfo, index: int) -> tuple[Log, int] | None:
        """Return this node's log of a partition and the end of its committed records, if it is open."""
        return self._partition_manager.committed(info, index)

    def leading(self, info: TopicInfo, index: int) -> Partition | None:
        """Return a partition if this node leads and serves it."""
        return self._partition_manager.leading(info, index)

    async def reopen_after_split(self, name: str) -> None:
        """Let a topic's partitions serve again after its split has been committed."""
        async with self._changing.exclusive(name):
            if (info := self._metadata.view.topics.get(name)) is not None:
                await self._partition_manager.split(info)

    def following(self, topic: str, index: int) -> FollowerReads | None:
        """Return read access to a partition that this node follows, or None. Raises NotFound."""
        return self._partition_manager.following(self.topic(topic), index)

    def is_removing(self, topic: str, index: int) -> bool:
        """Tell whether this node's files may still hold a replica that has moved away."""
        return self._partition_manager.is_removing(self.topic(topic), index)

    def followers(self, topic: str, index: int) -> list[str]:
        """Return the client addresses of a partition's in-sync followers, in random order."""
        return self._partition_manager.followers(self.topic(topic), index)

    def unopened(self, topic: str, index: int | None = None) -> Sequence[int]:
        """Return the topic's partitions that are not open yet. `index` limits the check to one.

        They may hold events; see `unused`.
        """
        info = self._metadata.view.topics.get(topic)
        return () if info is None else self._partition_manager.unopened(info, index)

    def unused(self, topic: str, index: int | None = None) -> Sequence[int]:
        """Return the topic's partitions that have never held anything, and so are not open.

        No other partition that is not served may be taken for empty (guarantee I35). A standalone
        node opens or defers all that have a log before it serves, and closes them only for a split.
        """
        info = self._metadata.view.topics.get(topic)
        if info is None or info.past_splits:
            return ()
        deferred = self._partition_manager.deferred()
        return [each for each in self.unopened(topic, index) if (info.id, each) not in deferred]

    async def wait_for_deferred(self) -> None:
        """Wait until the start has opened every stored partition, as a view of all topics needs.

        Raises:
            Overloaded: the node is stopping.
        """
        await self._partition_manager.wait_for_deferred()

    async def ensure_open(self, topic: str, index: int | None = None) -> None:
        """Open all of a topic's partitions, or only partition `index`, unless already open.

        Raises:
            ChronosError: a partition cannot be opened now.
        """
        if self.unopened(topic, index):
            await self.run_shielded(partial(self._open_partitions, topic, index))

    @property
    def is_restore_paused(self) -> bool:
        """Whether the cluster was restored paused, and has not been resumed yet."""
        return self._metadata.view.is_restore_paused

    @property
    def feature_level(self) -> int:
        """The cluster's feature level, which says what formats every node can read."""
        return self._metadata.view.feature_level

    def review_times(self) -> None:
        """Have the partitions correct their log times after a step of the clock, even if idle."""
        for partition in self.open_partitions():
            partition.review_time()

    def open_partitions(self) -> list[Partition]:
        """Return the partitions that this node leads, in order of topic creation."""
        return self._partition_manager.open_partitions()

    def log_sizes(self) -> dict[tuple[str, int], int]:
        """Return the bytes in each log that this node leads or follows, by topic and partition."""
        manager = self._partition_manager
        sizes = {}
        for info in self.topics():
            for index in range(info.partitions):
                if replica := manager.leading(info, index) or manager.following(info, index):
                    sizes[info.name, index] = replica.log_bytes
                elif self.unused(info.name, index):  # The log is created on first use.
                    sizes[info.name, index] = 0
        return sizes

    def leaders(self, info: TopicInfo) -> list[str]:
        return self._partition_manager.leaders(info)

    def addresses(self) -> list[str]:
        return self._partition_manager.addresses()

    @property
    def version(self) -> int:
        """The metadata version, which lets clients detect stale topic data; 0 if standalone."""
        return 0 if self._standalone else self._metadata.view.version

    def led_partitions(self, topic: str) -> list[Partition]:
        """Return the partitions of a topic that this node leads.

        Raises:
            NotFound: no such topic.
            Overloaded: this node is standalone and a partition is not open yet.
        """
        info = self.topic(topic)
        found = (self._led(info, index) for index in range(info.partitions))
        return [partition for partition in found if partition is not None]

    async def create_topic(
        self, name: str, partitions: int, settings: Mapping[str, int]
    ) -> tuple[TopicInfo, bool]:
        """Create a topic unless an identical one exists; return it and whether it was created.

        Raises:
            Conflict: a topic of that name has other partitions or settings.
            InvalidArgument: a name, number or setting is not allowed.
            Overloaded: too few nodes can host replicas now.
        """
        command = CreateTopic(name, partitions, settings)
        return await self.run_shielded(partial(self._create_topic, command))

    async def check_new_topic(self, name: str, partitions: int, settings: Mapping[str, int]) -> int:
        """Validate a topic without creating it, and return the replication factor it would get.

        Raises:
            Conflict: a topic of that name exists.
            InvalidArgument: the name or a setting is not allowed.
        """
        view = self._metadata.view if self._standalone else await self._metadata.read()
        if name in view.topics:
            raise Conflict(f"topic {name!r} already exists")
        command = CreateTopic(name, partitions, settings)
        check_bounds(settings)
        check_topic(command, self._defaults)
        if self._standalone:
            check_standalone(settings)
            return 1
        return with_replication(command, view, self._defaults.replication).settings["replication"]

    def default_settings(self, replication: int) -> dict[str, int]:
        """Return this node's defaults for a topic with the given replication factor."""
        return default_settings(self._defaults, replication)

    async def ensure_dead_letter_topic(self, topic: str) -> None:
        """If `topic` is for dead letters, create it, so that a group can precede its first letter."""
        if topic.endswith(SUFFIX):
            with suppress(NotFound):
                self.topic(topic.removesuffix(SUFFIX))
                await self.dead_letter_topic(topic)

    async def dead_letter_topic(self, name: str) -> TopicInfo:
        """Return a dead-letter topic, creating it if necessary.

        An existing topic is accepted with any partitions and settings. A new one inherits the
        durability and the retention of its source topic.
        """
        try:
            return self.topic(name)
        except NotFound:
            source = self._metadata.view.topics.get(name.removesuffix(SUFFIX))
            inherited = {} if source is None else source.settings
            keys = RETENTION if self._standalone else (*DURABILITY, *RETENTION)
            settings = {key: inherited[key] for key in keys if key in inherited}
            # Pass it as a default: an explicit setting would be rejected while a node is down.
            replicas = settings.pop("replication", 0)
            command = CreateTopic(name, 1, settings)
            follows = follows_cluster(inherited)
            create = partial(self._create_topic, command, replicas, follows=follows)
            info, _ = await self.run_shielded(create)
            if source is not None:  # It may have been updated meanwhile.
                await self.run_shielded(partial(align_dead_letter_topic, self._metadata, source))
            return info

    async def transaction_topic(self) -> TopicInfo:
        """Return the topic for transactions without an input event, creating it if necessary."""
        return await self._internal_topic(TRANSACTION_TOPIC, self._defaults.commit.dedup_window_ms)

    async def kafka_transaction_topic(self) -> TopicInfo:
        """Return the topic for Kafka transactions, creating it if necessary."""
        return await self._internal_topic(KAFKA_TRANSACTION_TOPIC, _KAFKA_TRANSACTION_WINDOW_MS)

    async def _internal_topic(self, name: str, window_ms: int) -> TopicInfo:
        with suppress(NotFound):
            return await self.lookup(partial(self.topic, name))
        settings = {"retention_ms": window_ms, "dedup_window_ms": window_ms}
        return (await self.create_topic(name, 1, settings))[0]

    async def update_topic(
        self,
        name: str,
        changes: Mapping[str, int],
        reset: Sequence[str],
        check_max_delay: Callable[[str, int], None],
    ) -> TopicInfo:
        """Change a topic's settings, and wait until all reachable nodes have the change.

        If the maximum delay changes, `check_max_delay` is called to validate the new value. See
        `topic_updates.update_topic` for the errors.
        """
        validate = partial(self._check_updated, name, {*changes, *reset}, check_max_delay)
        await self.run_shielded(
            partial(update_topic, self._metadata, name, changes, reset, validate)
        )
        logger.info(
            "topic %s was updated: new settings %s, reset to defaults %s",
            name,
            dict(changes),
            list(reset),
        )
        await self._metadata.propagate()
        info = self.topic(name)
        _log_warning(info, changes)
        return info

    def check_update(
        self,
        name: str,
        changes: Mapping[str, int],
        reset: Sequence[str],
        check_max_delay: Callable[[str, int], None],
    ) -> None:
        """Raise InvalidArgument if `update_topic` would find the resulting settings invalid."""
        check_bounds(changes)
        merged = {**self.topic(name).settings, **changes}
        settings = {key: value for key, value in merged.items() if key not in reset}
        self._check_updated(name, {*changes, *reset}, check_max_delay, settings)
        check_min_insync(settings.get("min_insync", 1), settings.get("replication", 1))

    def _check_updated(
        self,
        name: str,
        changed: set[str],
        check_max_delay: Callable[[str, int], None],
        settings: Mapping[str, int],
    ) -> None:
        check_settings(name, settings, self._defaults)
        if self._standalone:
            check_standalone(settings)
        if "max_delay_ms" in changed:
            check_max_delay(name, options_for(self._defaults.commit, settings).max_delay_ms)

    async def delete_topic(self, info: TopicInfo) -> None:
        """Delete a topic with its groups and events.

        If the topic has been re-created since `info` was read, the new topic is left alone.

        Raises:
            NotFound: the topic is already deleted.
        """
        await self.run_shielded(partial(self._delete_topic, info))

    async def run_shielded[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Run `work` in a broker task, shielded from the caller's cancellation.

        A client that disconnects must not leave an operation half done.

        Raises:
            ChronosError: raised by `work`.
            Overloaded: the node is starting or stopping.
        """
        if self._nursery is None or self._stopping:
            raise Overloaded("the node is starting or stopping; try again soon")
        start_soon = self._nursery.start_soon
        result: T = await await_callback(lambda reply: start_soon(_reply_with, work, reply))
        return result

    async def put_group(self, topic: str, group: str, mode: str) -> bool:
        """Create a group in the metadata unless it exists; return whether it was created.

        Raises:
            Conflict: the group exists with a different mode.
        """
        known = self._metadata.view.groups.get((topic, group))
        if known is not None and known.mode == mode:
            return False
        if known is None:
            self._cursors.check(self._metadata.view, topic)
        result = await self._metadata.change(PutGroup(topic, group, mode))
        if result.created:
            logger.info("group %s of topic %s was created", group, topic)
        return result.created

    async def delete_group(self, topic: str, group: str) -> None:
        """Remove a group from the metadata; raise NotFound if it does not exist."""
        await self._metadata.change(DeleteGroup(topic, group))

    def groups(self, topic: str) -> list[GroupInfo]:
        """Return a topic's groups sorted by name; raise NotFound if there is no such topic."""
        self.topic(topic)
        return groups_of(self._metadata.view.groups, topic)

    @property
    def all_groups(self) -> Mapping[tuple[str, str], GroupInfo]:
        """The metadata of all groups, by topic and name."""
        return self._metadata.view.groups

    def group(self, topic: str, name: str) -> GroupInfo:
        """Return a group's metadata; raise NotFound if there is no such topic or group."""
        info = self._metadata.view.groups.get((self.topic(topic).name, name))
        if info is None:
            raise NotFound(f"topic {topic!r} has no group {name!r}")
        return info

    def retry_policy(self, topic: str) -> RetryPolicy:
        """Return the retry policy for a topic's deliveries."""
        return policy_for(self._defaults.retry, topic, self.topic(topic).settings)

    def retention(self, topic: str) -> RetentionLimits:
        """Return a topic's retention limits, or raise NotFound."""
        return retention_for(self._defaults.retention, topic, self.topic(topic).settings)

    def dedup_window_ms(self, topic: str) -> int:
        """Return how long a topic remembers ids and stored results, or raise NotFound."""
        return options_for(self._defaults.commit, self.topic(topic).settings).dedup_window_ms

    def max_delay_ms(self, topic: str) -> int:
        """Return how far ahead a topic's events may be due (0: no limit), or raise NotFound."""
        return options_for(self._defaults.commit, self.topic(topic).settings).max_delay_ms

    def _led(self, info: TopicInfo, index: int) -> Partition | None:
        partition = self._partition_manager.leading(info, index)
        if partition is None and self._standalone:
            raise self._partition_manager.not_leader_error(info, index)
        return partition

    async def _create_topic(
        self, command: CreateTopic, replicas: int = 0, *, follows: bool = True
    ) -> tuple[TopicInfo, bool]:
        """Create a topic; return its metadata and whether it is new.

        If the command sets no replication factor, `replicas` is used. If that is 0, the node's
        default is used. With `follows`, that number rises as the cluster grows.
        """
        check_topic(command, self._defaults)
        async with self._changing.exclusive(command.name):
            if self._standalone:
                check_standalone(command.settings)
            else:
                view = await self._metadata.read()
                if exists_as_requested(command, view):
                    return self.topic(command.name), False
                default = replicas or self._defaults.replication
                command = with_replication(command, view, default, follows=follows)
            result = await self._metadata.change(command)
            info = self.topic(command.name)
            await self._partition_manager.created(info)
        if result.created:
            logger.info("topic %s was created", info.name)
            _log_warning(info, command.settings)
        return info, result.created

    async def _open_partitions(self, topic: str, index: int | None) -> None:
        async with self._changing.exclusive(topic):
            await self._partition_manager.ensure_open(
                self.topic(topic), self.unopened(topic, index)
            )

    async def _delete_topic(self, info: TopicInfo) -> None:
        async with self._changing.exclusive(info.name):
            manager = self._partition_manager
            # Only an open partition is removed, and none may be opening meanwhile.
            deferred = [i for i in range(info.partitions) if (info.id, i) in manager.deferred()]
            await manager.ensure_open(info, deferred)
            if any((info.id, index) in manager.deferred() for index in deferred):
                raise Overloaded("the node is stopping; try again soon")
            await self._metadata.change(DeleteTopic(info.name, info.id))
            with trio.move_on_after(_REMOVAL_WAIT_S):
                await self._partition_manager.deleted(info)
        logger.info("topic %s was deleted", info.name)


def _log_warning(info: TopicInfo, given: Mapping[str, int]) -> None:
    if warning := window_warning(info.name, given, info.settings):
        logger.warning("%s", warning)


async def _reply_with[T](
    work: Callable[[], Awaitable[T]], reply: Callable[[T | ChronosError], None]
) -> None:
    try:
        reply(await work())
    except ChronosError as error:
        drop_frames(error)
        reply(error)
    except DiskFull as error:
        reply(errors.from_log_error(error))
