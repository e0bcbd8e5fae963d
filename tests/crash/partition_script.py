"""Run random operations on a partition, and compare its views with its log after each crash.

The real committer writes and checkpoints in virtual time. Every committed record and acknowledged
publish must survive any power cut, whichever recent state of the view store survives with it.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from random import Random
from typing import Final, final

import trio
from trio.testing import MockClock

from chronosdb.node.integrity.journal import JournalKeeper
from chronosdb.node.integrity.standalone import StandaloneGuard
from chronosdb.node.partition.opening import OpenPartition
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.reading.resources import ReadResources
from chronosdb.node.partition.stored.reader import EventReader
from chronosdb.node.partition.stored.records import Kind, RetryRow, SettleReason, read_batch
from chronosdb.node.partition.trimming.limits import RetentionLimits
from chronosdb.node.partition.views.state import PartitionState, acknowledged_lsn
from chronosdb.node.partition.writing import proposals
from chronosdb.node.partition.writing.commit_loop import CommitLoop
from chronosdb.node.partition.writing.committer import CommitOptions
from chronosdb.node.partition.writing.counters import DiskCounters
from chronosdb.node.partition.writing.proposals import Placement, SettleProposal
from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.node.runtime.environment import Environment
from chronosdb.testing.clock import WallClock
from chronosdb.testing.memory_disk import MemoryDisk, PowerCut
from chronosdb.testing.threads import InlineThreads
from chronosdb.wal import DataDir, Log, LogFailed, LogOptions, MemoryKV, Record, UnreadableRecord
from chronosdb.wire import EventBatch, Row, encode_batch
from chronosdb.wire.errors import ChronosError
from tests.crash.partition_model import Model
from tests.crash.views import SnapshotViews, store_of
from tests.crash.watch import Tally, Watch
from tests.support.partition_context import bare_context
from tests.support.seeded_trio import schedule_by

START_MS: Final = 1_900_000_000_000
IDENTITY: Final = PartitionId("t", 1, 0)
DATA: Final = DataDir("/data")
DIRECTORY: Final = DATA.partition(IDENTITY.directory)
LOG: Final = LogOptions(
    segment_bytes=3000,
    max_record_bytes=1000,
    index_interval_bytes=512,
    disk_reserve_bytes=0,
    allocate_min_bytes=400,
    allocate_max_bytes=800,
    scan_bytes=2000,
)
COMMIT: Final = CommitOptions(
    checkpoint_bytes=2000,
    checkpoint_interval_ms=400,
    group_bytes=1500,
    queue_bytes=1 << 20,
    dedup_window_ms=1000,
)
#: Deletes every unneeded segment that is older than the dedup window.
RETENTION: Final = RetentionLimits(nbytes=1)
LIVES: Final = 3
STEPS: Final = 14
GROUPS: Final = ("a", "b")


@dataclass(slots=True)
class Expected:
    """The committed records and the responses that callers received."""

    committed: list[Record] = field(default_factory=list)
    """Every committed record, including those since deleted."""
    model: Model = field(default_factory=lambda: Model(COMMIT.dedup_window_ms))
    """The state after applying the committed records."""
    sent: dict[bytes, bytes] = field(default_factory=dict)
    """Every id that was ever published, and its payload."""
    stored: dict[int, bytes] = field(default_factory=dict)
    """The message id at each acknowledged offset."""

    def commit(self, records: Iterable[Record]) -> None:
        """Add newly committed records to the model."""
        for record in records:
            self.committed.append(record)
            self.model.apply(record)

    def extended_by(self, log: Log) -> Model:
        """Return the model of a recovered log, asserting no lost or phantom records (I1, I2)."""
        found = list(log.scan())
        stored = [record for record in self.committed if record.lsn >= log.start_lsn]
        assert found[: len(stored)] == stored, "I1: a committed record is lost or changed"
        model = self.model.copy()
        for record in found[len(stored) :]:
            self._check_sent(record)
            model.apply(record)
        for offset, message_id in self.stored.items():
            assert model.ids[offset] == message_id, f"I1: {message_id!r} is not at {offset}"
        return model

    def _check_sent(self, record: Record) -> None:
        """Assert that an uncommitted record contains only events that were published."""
        if record.kind == Kind.PUBLISH:
            batch = read_batch(record)
            for i, message_id in enumerate(batch.ids()):
                assert batch.payload(i) == self.sent.get(message_id), f"I2: {message_id!r}"


@final
class PartitionScript:
    """A random partition workload with several restarts, determined by its seed."""

    def __init__(self, seed: int, *, compacts: bool = False) -> None:
        self.tally = Tally()
        self._seed = seed
        self._rng = Random(f"{seed} partition")
        #: A separate generator, so that checking states does not affect the workload.
        self._check_rng = Random(f"{seed} checks")
        self._disk = MemoryDisk()
        self._views = SnapshotViews()
        self._threads = InlineThreads()
        self._clock = Clock(WallClock(START_MS))
        self._expected = Expected()
        self._retention = self._rng.choice((RETENTION, RetentionLimits()))
        if compacts:
            self._retention = RetentionLimits(compacts=True)

    def run(self) -> Tally:
        """Run the workload and check every crash state."""
        schedule_by(self._seed)
        trio.run(self._live, clock=MockClock(autojump_threshold=0))
        return self.tally

    async def _live(self) -> None:
        one_in = 4 if self._retention.compacts else 1
        with Watch(self._disk, self._check_rng, self.tally, self._check, None, one_in=one_in):
            for epoch in range(1, LIVES + 1):
                await self._one_life(epoch)

    async def _one_life(self, epoch: int) -> None:
        loop, partition = self._open()
        orderly = self._rng.random() < 0.4
        began = trio.Event()
        partition.begin_epoch("n1", epoch, lambda _: began.set())
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(loop.run)
                await nursery.start(partition.serve)
                await began.wait()
                await self._act(loop, partition, nursery)
                if orderly:
                    partition.stop()
                    await partition.closed.wait()
                    nursery.cancel_scope.cancel()
                else:
                    self._disk.cut_power_at(1)
                    nursery.cancel_scope.cancel()
                    self._threads.kill()
        except* LogFailed, PowerCut, UnreadableRecord:
            assert not orderly
        if self._rng.random() < 0.5:
            self._disk.crash(self._rng)
            self._views.revert(self._rng.randrange(3))
        else:
            self._disk.abandon()

    async def _act(self, loop: CommitLoop, partition: Partition, nursery: trio.Nursery) -> None:
        for _ in range(STEPS):
            self._rng.choices(_ACTIONS, _WEIGHTS)[0](self, partition)
            if self._rng.random() < 0.2:
                nursery.start_soon(partition.trimmer.run, self._clock.now_ms())
            if self._rng.random() < 0.1:
                loop.free_space()
            if self._rng.random() < 0.7:
                await trio.sleep(self._rng.choice((0.001, 0.03, 0.2, 1.5)))

    def _open(self) -> tuple[CommitLoop, Partition]:
        env = Environment(
            clock=self._clock, disk=self._disk, threads=self._threads, random=self._rng
        )
        self._disk.mkdir(DATA.partitions)
        loop = CommitLoop(env, DiskCounters())
        is_journaled = self._rng.random() < 0.8
        keeper = replayed(self._disk)
        if is_journaled:
            loop.use(keeper.create(LOG))
        plan = OpenPartition(
            env=env,
            loop=loop,
            identity=IDENTITY,
            directory=DIRECTORY,
            views=self._views.open(),
            reads=ReadResources(1 << 20),
            log_options=LOG,
            options=COMMIT,
            retention=self._retention,
            on_dead_letters=lambda _partition, _letters: None,
            context=bare_context,
        )
        partition = plan.serve(plan.open_replica(None), None, may_send=lambda: True)
        log = partition.history().log
        self._note_committed(log)
        partition._committer.listeners.append(lambda: self._note_committed(log))
        return loop, partition

    def _note_committed(self, log: Log) -> None:
        known = self._expected.committed
        self._expected.commit(log.scan(known[-1].next_lsn if known else 0))

    # Workload actions.

    def publish(self, partition: Partition) -> None:
        """Publish events with varied due times and occasional duplicates."""
        rng = self._rng
        truth = self._expected
        rows: list[Row] = []
        for _ in range(rng.choice((1, 1, 2, 6))):
            message_id = b"%d" % len(truth.sent)
            if truth.sent and rng.random() < 0.2:
                message_id = rng.choice(list(truth.sent))
            payload = truth.sent.setdefault(message_id, message_id * rng.choice((0, 5, 50)))
            due_ms = START_MS + int(message_id) * 379 % 12_000
            if int(message_id) % 4 == 3:
                due_ms += int(message_id) * 37 % 365 * 86_400_000
            rows.append(Row(message_id, due_ms, self._key_of(message_id), b"", payload))

        def stored(answer: Placement | ChronosError) -> None:
            assert isinstance(answer, Placement), answer
            offsets = answer.offsets or range(answer.first_offset, answer.first_offset + len(rows))
            for row, offset in zip(rows, offsets, strict=True):
                known = truth.stored.setdefault(offset, row.message_id)
                assert known == row.message_id, "I6: two events at one offset"

        partition.publish(EventBatch(encode_batch(rows)), stored)

    def _key_of(self, message_id: bytes) -> bytes:
        return b"k%d" % (int(message_id) % 4) if self._retention.compacts else b""

    def cancel(self, partition: Partition) -> None:
        """Cancel a random event, which may already have fired."""
        if self._expected.sent:
            message_id = self._rng.choice(list(self._expected.sent))
            partition.change(message_id, None, lambda _: None)

    def move(self, partition: Partition) -> None:
        """Reschedule a random event, which may already have fired."""
        if self._expected.sent:
            message_id = self._rng.choice(list(self._expected.sent))
            due_ms = self._clock.now_ms() + self._rng.randrange(5000)
            partition.change(message_id, due_ms, lambda _: None)

    def create_group(self, partition: Partition) -> None:
        """Create a group at the earliest or latest position."""
        start = self._rng.choice(("earliest", "latest"))
        partition.create_group(self._rng.choice(GROUPS), start, lambda _: None)

    def reset_group(self, partition: Partition) -> None:
        """Reset or delete a group."""
        name = self._rng.choice(GROUPS)
        if self._rng.random() < 0.5:
            partition.end_group(name, lambda _: None)
        elif name in partition.groups:
            partition.reset_group(name, self._position(partition), lambda _: None)

    def settle(self, partition: Partition) -> None:
        """Ack a random range of fired events in each group."""
        for name, group in partition.groups.items():
            start = group.cursor.low if self._rng.random() < 0.7 else self._position(partition)
            stop = min(start + self._rng.randint(1, 9), partition.end_position)
            if start < stop:
                proposal = SettleProposal(name, group, SettleReason.ACKED)
                proposal.add([(start, stop)], lambda _: None)
                partition.submit(proposal)

    def retry(self, partition: Partition) -> None:
        """Schedule a retry of a random position in each group."""
        for name, group in partition.groups.items():
            position = self._position(partition)
            if position >= group.cursor.low and position < partition.end_position:
                row = RetryRow(position, self._rng.randint(2, 9), START_MS + 10_000, 1)
                partition.submit(proposals.retry(name, group, [row], lambda _: None))

    def _position(self, partition: Partition) -> int:
        return self._rng.randint(partition.first_position, partition.end_position)

    # Checks.

    def _check(self, disk: MemoryDisk) -> None:
        """Check recovery after a power cut in which the view store lost recent or all changes."""
        age = self._check_rng.choice((0, 0, 0, 1, 2, 5, None))
        history = self._views.history
        rows = {} if age is None else history[max(0, len(history) - 1 - age)]
        store = store_of(rows)
        now_ms = self._clock.now_ms()
        log, recovered = self._recover(disk, store, now_ms)
        model = self._expected.extended_by(log)
        model.compare(recovered, now_ms)
        rebuilt = PartitionState(log, IDENTITY.log_id, MemoryKV(), now_ms)
        rebuilt.recover()
        model.compare(rebuilt, now_ms)
        if self._retention.compacts:
            for state in (recovered, rebuilt):
                self._check_kept(state, model)
        assert recovered.epoch == rebuilt.epoch
        assert recovered.applied_lsn == rebuilt.applied_lsn == log.end_lsn

    def _check_kept(self, state: PartitionState, model: Model) -> None:
        """Assert that the last fired event of each key can be read at its position."""
        reader = EventReader(state.index.log, state.carried, kept=state.kept)
        last = {self._key_of(model.ids[offset]): at for at, offset in enumerate(model.fired)}
        for position in last.values():
            [offset] = reader.fired([(position, position + 1)]).offsets.tolist()
            assert offset == model.fired[position], f"I6: position {position} has moved"
            stored = reader.stored(offset)
            payload = stored.batch.payload(offset - stored.start)
            assert payload == self._expected.sent[model.ids[offset]], "I2: a kept event changed"

    def _recover(
        self, disk: MemoryDisk, store: MemoryKV, now_ms: int
    ) -> tuple[Log, PartitionState]:
        disk.mkdir(DATA.partitions)
        replayed(disk)
        part = store.namespaced(IDENTITY.log_id)
        trusted = acknowledged_lsn(part, IDENTITY.log_id)
        log = Log.open(
            disk, DIRECTORY, LOG, log_id=IDENTITY.log_id, durable_lsn=trusted, quick=True
        )
        state = PartitionState(log, IDENTITY.log_id, part, now_ms)
        state.recover()
        return log, state


def replayed(disk: MemoryDisk) -> JournalKeeper:
    """Replay the journal as a starting node does. A crash must never look like damage."""
    guard = StandaloneGuard(disk, DATA)
    guard.replay_journal()
    return guard.keeper


_Action = Callable[[PartitionScript, Partition], None]
_ACTIONS: Final[tuple[_Action, ...]] = (
    PartitionScript.publish,
    PartitionScript.settle,
    PartitionScript.retry,
    PartitionScript.cancel,
    PartitionScript.move,
    PartitionScript.create_group,
    PartitionScript.reset_group,
)
_WEIGHTS: Final = (10, 5, 2, 3, 3, 2, 1)
