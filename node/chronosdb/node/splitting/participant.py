"""This node's part in the splits that the metadata shows.

It copies each replica of such a topic, and brings the partitions that it leads to a standstill. It
writes to a sealed partition again only once the metadata says that the attempt is over, because
the split may be committed at any moment before that.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final, final

import trio

from chronosdb.node.broker.broker import KAFKA_TRANSACTION_TOPIC, Broker
from chronosdb.node.broker.opener import PartitionOpener
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.standstill import Standstill
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.peers.split_messages import CopyReport, LeaderReport, SplitSurvey, SurveySplit
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.splitting.copier import Copier, Source
from chronosdb.raft import Split, SplitPhase, TopicInfo
from chronosdb.wire.errors import ChronosError, NotFound

#: A copy's index and views can take about as much disk space as its log.
_SPACE_FACTOR: Final = 2
#: How long the division of a log stays in memory after a split, for its first leaders.
_DIVISION_S: Final = 300.0
#: Resuming leases can hold deliveries for this long. With a shorter `max_pause`, jobs must end first.
_RESUME_MS: Final = 1000


@dataclass(slots=True)
class _Job:
    """What this node does for one split."""

    #: The topic, as it was when this node last saw the split running.
    topic: TopicInfo
    split: Split
    copiers: dict[int, Copier] = field(default_factory=dict)
    standstills: dict[Partition, Standstill] = field(default_factory=dict)


@final
class Participant:
    """Carries out splits on this node, and reports on them to the Raft leader."""

    def __init__(
        self,
        env: Environment,
        metadata: Metadata,
        broker: Broker,
        opener: PartitionOpener,
        fanout: Fanout,
        *,
        bytes_per_s: int,
    ) -> None:
        """`bytes_per_s` limits the copying of all splits together; 0 is no limit."""
        self._env = env
        self._metadata = metadata
        self._broker = broker
        self._opener = opener
        self._fanout = fanout
        self._bytes_per_s = bytes_per_s
        #: The trio time until which the bytes copied so far have used up the rate.
        self._paid_until_s = 0.0
        #: By topic id.
        self._jobs: dict[int, _Job] = {}
        #: Each copier that has not finished, by the directories of its copies.
        self._writers: dict[str, Copier] = {}
        self._seen: object = None
        self._nursery: trio.Nursery | None = None
        broker.hooks.before_open = self._wait_for_copy
        fanout.serve(SurveySplit, self._survey)

    async def run(self) -> None:
        """Follow the metadata until cancelled. Start this once the node's replicas are open."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                while True:
                    changed = self._metadata.changed
                    self._follow()
                    await changed.wait()
            finally:
                self._nursery = None

    def _follow(self) -> None:
        """Begin, advance and end this node's jobs to match the metadata."""
        topics = self._metadata.view.topics
        if topics is self._seen or self._nursery is None:
            return
        self._seen = topics
        for job in list(self._jobs.values()):
            topic = topics.get(job.topic.name)
            split = None if topic is None else topic.running_split
            if topic is None or split is None or split.id != job.split.id:
                self._end(job, topic)
        for topic in topics.values():
            if (split := topic.running_split) is not None:
                self._advance(self._jobs.setdefault(topic.id, _Job(topic, split)), topic, split)

    def _advance(self, job: _Job, topic: TopicInfo, split: Split) -> None:
        assert self._nursery is not None
        if job.split.phase is SplitPhase.SEALING and split.version != job.split.version:
            self._resume(job)
        job.topic = topic
        job.split = split
        for index in range(topic.partitions):
            is_held = not self._fanout.has_peers or self._fanout.me in topic.replicas[index]
            if not is_held and index in job.copiers:
                job.copiers.pop(index).finish(keep=False)
            elif is_held and index not in job.copiers:
                job.copiers[index] = copier = self._new_copier(topic, split, index)
                self._nursery.start_soon(self._copy, copier, self._writers.get(_first(copier)))
                self._writers |= {child.directory: copier for child in copier.children}
            elif index in job.copiers:
                job.copiers[index].hurry()
        if split.phase is SplitPhase.COPYING:
            self._resume(job)
        else:
            self._pause_deliveries(job)

    def _new_copier(self, topic: TopicInfo, split: Split, index: int) -> Copier:
        def source() -> Source | None:
            present = self._metadata.view.topics.get(topic.name)
            running = None if present is None else present.running_split
            if running is None or running.id != split.id:
                return None
            if running.version == split.version and split.phase is SplitPhase.SEALING:
                return None  # Before a restart, this node may have vouched for its earlier copies.
            committed = self._broker.committed(topic, index)
            return committed and Source(*committed, running.phase)

        return Copier(self._env, self._opener, topic, index, source=source, pace=self._pace)

    async def _copy(self, copier: Copier, earlier: Copier | None) -> None:
        """Run a copier, once those of earlier splits have left its directories."""
        if earlier is not None:
            await earlier.finished.wait()
        with suppress(ChronosError):  # A standalone node opens a partition on its first use.
            await self._broker.ensure_open(copier.parent.topic, copier.parent.partition)
        await copier.run()
        for child in copier.children:
            if self._writers.get(child.directory) is copier:
                del self._writers[child.directory]

    def _pace(self, nbytes: int) -> float:
        if not self._bytes_per_s:
            return 0
        now_s = trio.current_time()
        self._paid_until_s = max(now_s, self._paid_until_s) + nbytes / self._bytes_per_s
        return self._paid_until_s - now_s

    def _pause_deliveries(self, job: _Job) -> None:
        """Hold the deliveries of the partitions that this node leads now."""
        assert self._nursery is not None
        for index in range(job.topic.partitions):
            partition = self._broker.leading(job.topic, index)
            if partition is not None and partition not in job.standstills:
                ack_timeout_ms = partial(self._ack_timeout_ms, job.topic.name)
                may_lend = job.split.max_pause_ms >= _RESUME_MS
                standstill = partition.begin_standstill(ack_timeout_ms, may_lend=may_lend)
                job.standstills[partition] = standstill

    def _ack_timeout_ms(self, topic: str, group: str) -> int:
        known = self._metadata.view.groups.get((topic, group))
        policy = self._broker.retry_policy(topic)
        return (policy if known is None else policy.overridden(known.controls)).ack_timeout_ms

    def _resume(self, job: _Job) -> None:
        for partition, standstill in job.standstills.items():
            if not partition.stopping:
                standstill.end()
        job.standstills.clear()

    def _end(self, job: _Job, topic: TopicInfo | None) -> None:
        """Finish a job whose split was committed, has failed, or has lost its topic."""
        assert self._nursery is not None
        del self._jobs[job.topic.id]
        is_same = topic is not None and topic.id == job.topic.id
        # A node that was cut off may find that another split has taken the place of this one.
        counts = (
            [] if topic is None else [*(s.partitions for s in topic.past_splits), topic.partitions]
        )
        is_split = is_same and counts[-1] != job.topic.partitions
        is_mine = (
            is_split and counts[counts.index(job.topic.partitions) + 1] == job.split.partitions
        )
        for copier in job.copiers.values():
            copier.finish(keep=is_mine)
        if is_split:
            self._nursery.start_soon(self._after_commit, job)
        else:
            self._resume(job)

    async def _after_commit(self, job: _Job) -> None:
        await self._broker.reopen_after_split(job.topic.name)
        parents = [copier.parent for copier in job.copiers.values()]
        keys = [(parent.log_id, job.split.partitions) for parent in parents]
        job.standstills.clear()
        job.copiers.clear()
        await trio.sleep(_DIVISION_S)
        for key in keys:
            self._opener.divisions.pop(key, None)

    async def _wait_for_copy(self, identity: PartitionId) -> None:
        """Wait until no copier writes to a partition's directory, nor to its copies."""
        self._follow()
        topic = self._metadata.view.topics.get(identity.topic)
        if topic is None or not topic.past_splits:
            return
        # The copier of the partition itself leaves the division that its leader is about to need.
        for copier in set(self._writers.values()):
            if identity in copier.children or (copier.parent == identity and copier.is_finishing):
                await copier.finished.wait()

    async def _survey(self, _peer: str, request: SurveySplit) -> SplitSurvey:
        topic = await self._broker.lookup(partial(self._broker.topic, request.topic))
        spare_bytes = await self._env.threads.run(self._opener.spare_bytes)
        self._follow()
        # A node that is stopping no longer follows the metadata, so it vouches for nothing.
        job = None if self._nursery is None else self._jobs.get(topic.id)
        topic = topic if job is None else job.topic
        leaders = []
        if job is not None and job.split.phase is not SplitPhase.COPYING:
            may_seal = request.seal and topic.is_sealing and job.split.version == request.version
            leaders = self._leader_reports(job, seal=may_seal)
        copiers = {} if job is None else job.copiers
        return SplitSurvey(
            version=0 if job is None else job.split.version,
            copies=self._copy_reports(topic, copiers),
            leaders=leaders,
            served=self._served(topic),
            spare_bytes=spare_bytes,
            failure=next((copier.failure for copier in copiers.values() if copier.failure), ""),
            effects=self._effects_on(topic.name) if topic.is_sealing else "",
            unknown_leases=next(filter(None, self._unknown_leases(topic)), ""),
        )

    def _unknown_leases(self, topic: TopicInfo) -> Iterator[str]:
        for index in range(topic.partitions if topic.running_split else 0):
            if (partition := self._broker.leading(topic, index)) is not None:
                yield partition.unknown_leases(partial(self._ack_timeout_ms, topic.name))

    def _served(self, topic: TopicInfo) -> list[int]:
        led = (self._broker.leading(topic, index) for index in range(topic.partitions))
        current = (one for one in led if one and one.ancestry.partitions == topic.partitions)
        return [one.id.partition for one in current]

    def _leader_reports(self, job: _Job, *, seal: bool) -> list[LeaderReport]:
        self._pause_deliveries(job)
        reports = []
        for partition, standstill in job.standstills.items():
            index = partition.id.partition
            if self._broker.leading(job.topic, index) is not partition:
                continue
            obstacle = (
                "" if standstill.log_end else standstill.obstacle(is_sealing=job.topic.is_sealing)
            )
            if obstacle:
                standstill.empty_buffers()
            elif seal:
                with suppress(ChronosError):  # It is stopping, and the next survey omits it.
                    standstill.seal()
            epoch = partition.history().state.epoch
            reports.append(LeaderReport(index, epoch, obstacle, standstill.log_end))
        return reports

    def _copy_reports(self, topic: TopicInfo, copiers: dict[int, Copier]) -> list[CopyReport]:
        reports = []
        for index in range(topic.partitions):
            if (committed := self._broker.committed(topic, index)) is not None:
                log, end_lsn = committed
                copier = copiers.get(index)
                log_bytes = end_lsn - log.start_lsn
                copied_lsn = log.start_lsn if copier is None else copier.copied_lsn
                missing = min(log_bytes, max(0, end_lsn - copied_lsn))
                durable_lsn = None if copier is None else copier.durable_lsn
                disk_bytes = _SPACE_FACTOR * log_bytes
                reports.append(CopyReport(index, log_bytes, disk_bytes, missing, durable_lsn))
        return reports

    def _effects_on(self, name: str) -> str:
        """Say why a partition on this node may still send effects to a topic; "" if none can."""
        if self._broker.effect_gate.is_writing(name) or self._broker.relay.sources({name}):
            return "transactions have effects on it that are not relayed yet"
        if any(self._held_cancels(name)):
            return "an open Kafka transaction cancels some of its events"
        for topic in self._metadata.view.topics.values() if self._fanout.has_peers else ():
            for index, leader in enumerate(topic.leaders):
                if leader == self._fanout.me and self._broker.leading(topic, index) is None:
                    return f"partition {index} of topic {topic.name!r} is not served"
        return ""

    def _held_cancels(self, name: str) -> Iterator[bool]:
        """Tell for each batch that open Kafka transactions hold for a topic whether it has cancels."""
        with suppress(NotFound):
            for partition in self._broker.led_partitions(KAFKA_TRANSACTION_TOPIC):
                for held in partition.producers.held.values():
                    yield from (any(e.verbs) for e in held.entries if e.target.topic == name)


def _first(copier: Copier) -> str:
    return copier.children[0].directory
