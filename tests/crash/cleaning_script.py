"""Remove a split's copies from a partition that is in use, and check each crash state.

The partition's own events must survive any power cut, also when the journal is replayed over a
segment that was packed, and the hidden ones must stay hidden.
"""

from dataclasses import replace
from random import Random
from typing import Final, final

import trio
from trio.testing import MockClock

from chronosdb.node.partition.ancestry import Ancestry
from chronosdb.node.partition.opening import OpenPartition, append_synced
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.reading.resources import ReadResources
from chronosdb.node.partition.stored.reader import EventReader
from chronosdb.node.partition.views.state import PartitionState, acknowledged_lsn
from chronosdb.node.partition.writing.commit_loop import CommitLoop
from chronosdb.node.partition.writing.counters import DiskCounters
from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.node.runtime.concurrency.future import Future
from chronosdb.node.runtime.environment import Environment
from chronosdb.raft import PastSplit
from chronosdb.testing.clock import WallClock
from chronosdb.testing.memory_disk import MemoryDisk
from chronosdb.testing.threads import InlineThreads
from chronosdb.wal import Log
from chronosdb.wire import EventBatch, Row, encode_batch, partition_for
from tests.crash.partition_script import COMMIT, DATA, DIRECTORY, IDENTITY, LOG, START_MS, replayed
from tests.crash.views import SnapshotViews, store_of
from tests.crash.watch import Tally, Watch
from tests.support.partition_context import bare_context
from tests.support.seeded_trio import schedule_by

_PARTITIONS: Final = 2
_DAY_MS: Final = 86_400_000


@final
class CleaningScript:
    """Fills partition 0 of a topic, hides half of its events, and publishes during the cleaning."""

    def __init__(self, seed: int, one_in: int = 1) -> None:
        """Check a random one in `one_in` states."""
        self._one_in = one_in
        self.tally = Tally()
        self._seed = seed
        self._rng = Random(f"{seed} cleaning")
        self._check_rng = Random(f"{seed} checks")
        self._disk = MemoryDisk()
        self._views = SnapshotViews()
        self._clock = Clock(WallClock(START_MS))
        #: The acknowledged events, by offset.
        self._rows: list[Row] = []
        self._ancestry = Ancestry()

    def run(self) -> Tally:
        """Run the workload and check every crash state."""
        schedule_by(self._seed)
        trio.run(self._live, clock=MockClock(autojump_threshold=0))
        return self.tally

    async def _live(self) -> None:
        env = Environment(
            clock=self._clock, disk=self._disk, threads=InlineThreads(), random=self._rng
        )
        self._disk.mkdir(DATA.partitions)
        loop = CommitLoop(env, DiskCounters())
        loop.use(replayed(self._disk).create(LOG))
        plan = OpenPartition(
            env=env,
            loop=loop,
            identity=IDENTITY,
            directory=DIRECTORY,
            views=self._views.open(),
            reads=ReadResources(1 << 20),
            log_options=LOG,
            options=replace(COMMIT, dedup_window_ms=_DAY_MS),
            on_dead_letters=lambda _partition, _letters: None,
            context=lambda identity: replace(bare_context(identity), ancestry=self._ancestry),
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(loop.run)
            partition = plan.serve(plan.open_replica(None), None, may_send=lambda: True)
            await nursery.start(partition.serve)
            for _ in range(12):
                await self._publish(partition, self._rng.choice((1, 1, 4)))
            partition.stop()
            await partition.closed.wait()
            partition = self._split(plan)
            await nursery.start(partition.serve)
            with Watch(
                self._disk, self._check_rng, self.tally, self._check, None, one_in=self._one_in
            ):
                for _ in range(4):
                    await self._publish(partition, 1)
                    await trio.sleep(3.4)
            self._check_cleaned(partition)
            nursery.cancel_scope.cancel()

    def _split(self, plan: OpenPartition) -> Partition:
        """Hide the other partition's events, as a leader does before it serves."""
        replica = plan.open_replica(None)
        log = replica.log
        split = PastSplit((log.end_lsn,), (log.next_offset,), (log.next_position,))
        self._ancestry = Ancestry((split,), _PARTITIONS)
        for record in append_synced(log, plan.hiding(replica, self._ancestry)):
            replica.state.apply(record)
        return plan.serve(replica, None, may_send=lambda: True)

    async def _publish(self, partition: Partition, count: int) -> None:
        rows = []
        for number in range(len(self._rows), len(self._rows) + count):
            due_ms = START_MS + self._rng.choice((0, _DAY_MS))
            rows.append(Row(b"%d" % number, due_ms, b"", b"", self._rng.randbytes(150)))
        stored = Future[object]()
        partition.publish(EventBatch(encode_batch(rows)), stored.set)
        await stored.get()
        self._rows += rows

    def _is_hidden(self, offset: int) -> bool:
        has_moved = partition_for(None, self._rows[offset].message_id, _PARTITIONS) != 0
        return has_moved and offset < self._ancestry.splits[0].offsets[0]

    def _check_cleaned(self, partition: Partition) -> None:
        history = partition.history()
        stored = b"".join(record.body for record in history.log.scan())
        for offset, row in enumerate(self._rows):
            assert (row.payload not in stored) == self._is_hidden(offset), "I33: wrongly blanked"
        assert not history.state.dedup.has_hidden, "I33: the hidden ids are left"

    def _check(self, disk: MemoryDisk) -> None:
        """Check recovery after a power cut in which the view store lost recent or all changes."""
        age = self._check_rng.choice((0, 0, 1, 3, None))
        history = self._views.history
        rows = {} if age is None else history[max(0, len(history) - 1 - age)]
        store = store_of(rows).namespaced(IDENTITY.log_id)
        replayed(disk)
        trusted = acknowledged_lsn(store, IDENTITY.log_id)
        log = Log.open(disk, DIRECTORY, LOG, log_id=IDENTITY.log_id, durable_lsn=trusted)
        assert sum(record.offsets for record in log.scan()) >= len(self._rows), (
            "I1: events are lost"
        )
        state = PartitionState(log, IDENTITY.log_id, store, self._clock.now_ms())
        state.recover()
        reader = EventReader(log, state.carried)
        for offset, row in enumerate(self._rows):
            is_own = not self._is_hidden(offset)
            assert state.may_show(offset) == is_own, "I33: an event has changed its partition"
            assert state.dedup.last(row.message_id) == (offset if is_own else None), "I5"
            is_pending = is_own and row.due_ms > START_MS
            assert (offset in state.timers.pending) >= is_pending, "I13: a timer is lost"
            stored = reader.stored(offset)
            payload = stored.batch.payload(offset - stored.start)
            assert payload == row.payload or not is_own, "I1: a payload is lost"
