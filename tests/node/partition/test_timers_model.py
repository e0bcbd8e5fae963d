"""Timers with a small wheel match a dictionary model: each fires once, on time and in order."""

from collections.abc import Iterator
from contextlib import ExitStack
from unittest.mock import patch

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from chronosdb.node.partition.stored.due import Due
from chronosdb.node.partition.stored.view import Cut
from chronosdb.node.partition.views import timer_index, timer_runs
from chronosdb.node.partition.views.due_counts import DAY_MS, MINUTE_MS
from chronosdb.node.partition.views.timer_index import Portion
from chronosdb.node.partition.views.timer_memory import TimerMemory
from chronosdb.node.partition.views.timers import Timers
from chronosdb.wal import MemoryKV
from tests.node.partition.support import columns, rows_of
from tests.support.timers import timers_between

START_MS = 1_900_000_000_000
SLICE_MS = 1 << 14

Rows = list[tuple[bytes, bytes]]

#: Most are due together, or about 16 seconds apart.
waits = st.one_of(
    st.integers(0, 4),
    st.sampled_from([SLICE_MS - 1, SLICE_MS, 3 * SLICE_MS, 1 << 30]),
    st.integers(0, 40),
    st.integers(0, 365 * DAY_MS),
)
masks = st.integers(0, 255)


class TimersAgainstADictionary(RuleBasedStateMachine):
    """Interleaves timer changes with partial checkpoints, partial loads, an upgrade and crashes."""

    def __init__(self):
        super().__init__()
        self.stack = ExitStack()
        small = {"PAGE_TIMERS": 2, "_TIER_BITS": 1, "_STEP_PAGES": 2, "_STEPS": 1}
        self.stack.enter_context(patch.multiple(timer_runs, **small))
        self.stack.enter_context(patch.object(timer_index, "_OUTDATED_MIN", 2))
        self.listing = self.stack.enter_context(ExitStack())
        #: An open snapshot, and the timers that were pending when it was taken.
        self.snapshot = None

    def teardown(self):
        self.stack.close()

    @initialize(nbytes=st.sampled_from([64, 160, 1 << 20]))
    def start(self, nbytes: int) -> None:
        self.memory = TimerMemory(nbytes)
        self.now_ms = START_MS
        self.store = MemoryKV()
        self.timers = Timers(self.store, self.now_ms, self.memory)
        self.count = 0
        #: When each pending event is due.
        self.pending: dict[int, int] = {}
        #: The records applied since the last checkpoint began.
        self.log: list[tuple[str, Due]] = []
        self.unsaved_log: list[tuple[str, Due]] = []
        self.lsn = self.saved_lsn = 0
        self.saving: Iterator[tuple[bytes, bytes]] | None = None
        self.written: Rows = []
        self.loading: Portion | None = None

    def do(self, kind: str, due: Due) -> None:
        self.log.append((kind, due))
        self.lsn += 1
        for offset in due.offsets.tolist() if self.snapshot else ():
            self.snapshot[1].pop(offset, None)
        apply(self.timers, kind, due)
        self.timers.place()

    def chosen(self, mask: int) -> list[int]:
        return [o for i, o in enumerate(self.pending) if mask >> i % 8 & 1]

    @rule(waits=st.lists(waits, min_size=1, max_size=12))
    def publish(self, waits: list[int]) -> None:
        rows = [(self.now_ms + wait, self.count + i) for i, wait in enumerate(waits)]
        self.count += len(rows)
        self.pending |= {offset: due_ms for due_ms, offset in rows}
        self.do("publish", columns(rows))

    @precondition(lambda self: self.pending)
    @rule(mask=masks)
    def cancel(self, mask: int) -> None:
        if offsets := self.chosen(mask):
            self.do("cancel", columns([(self.pending.pop(o), o) for o in offsets]))

    @precondition(lambda self: self.pending)
    @rule(mask=masks, wait=waits)
    def move(self, mask: int, wait: int) -> None:
        if offsets := self.chosen(mask):
            self.pending |= dict.fromkeys(offsets, self.now_ms + wait)
            self.do("move", columns([(self.now_ms + wait, o) for o in offsets]))

    @precondition(lambda self: self.pending)
    @rule(mask=masks, wait=waits)
    def move_away_and_back(self, mask: int, wait: int) -> None:
        if offsets := self.chosen(mask):
            there = columns([(self.now_ms + wait, o) for o in offsets])
            back = columns([(self.pending[o], o) for o in offsets])
            self.do("move", there)
            self.do("move", back)

    @rule(wait=waits, limit=st.integers(1, 6), disk_is_full=st.booleans())
    def let_time_pass(self, wait: int, limit: int, disk_is_full: bool) -> None:
        self.now_ms += wait
        expired = self.timers.expire(self.now_ms, limit)
        # Cancelled and rescheduled timers may count towards `limit`.
        assert rows_of(expired) == self.due_now()[: expired.size]
        if disk_is_full:
            self.timers.put_back(expired)
        elif expired.size:
            for offset in expired.offsets.tolist():
                del self.pending[offset]
            self.do("fire", expired)

    @rule(wait=waits)
    def fire_all_that_is_due(self, wait: int) -> None:
        self.now_ms += wait
        due = self.due_now()
        fired: list[tuple[int, int]] = []
        while (wakeup_ms := self.timers.next_wakeup_ms()) is not None and wakeup_ms <= self.now_ms:
            expired = self.timers.expire(self.now_ms, 3)
            fired += rows_of(expired)
            if expired.size:
                self.do("fire", expired)
        assert fired == due
        for _, offset in due:
            del self.pending[offset]

    @rule(wait=waits)
    def set_the_clock_back(self, wait: int) -> None:
        self.now_ms -= wait

    @rule()
    def sweep(self) -> None:
        self.timers.sweep(self.now_ms)

    @precondition(lambda self: self.saving is None and self.loading is None)
    @rule()
    def begin_checkpoint(self) -> None:
        self.unsaved_log, self.log = self.log, []
        self.saving, spent, _ = self.timers.begin_checkpoint(Cut(self.lsn))
        self.rows = list(self.saving)
        self.spent = list(spent)
        self.saving_lsn = self.lsn

    def write_checkpoint(self) -> None:
        self.store.write(self.rows, self.spent)
        self.saved_lsn = self.saving_lsn

    @precondition(lambda self: self.saving is not None)
    @rule()
    def end_checkpoint(self) -> None:
        self.write_checkpoint()
        self.counters_match()
        self.pending_events_match()
        self.timers.end_checkpoint()
        self.unsaved_log = []
        self.saving = None

    @precondition(lambda self: self.saving is None and self.loading is None)
    @rule()
    def begin_to_load(self) -> None:
        if self.timers.has_capacity:
            with self.timers.missing() as view:
                self.loading = self.timers.read(view)

    @precondition(lambda self: self.loading is not None)
    @rule()
    def end_loading(self) -> None:
        assert self.loading is not None
        self.timers.load_portion(self.loading)
        self.loading = None

    @precondition(lambda self: self.saving is None and self.loading is None)
    @rule(batches=st.lists(st.lists(waits, min_size=1, max_size=5), min_size=1, max_size=4))
    def publish_through_checkpoints(self, batches) -> None:
        for batch in batches:
            self.publish(batch)
            self.begin_checkpoint()
            self.end_checkpoint()

    @precondition(lambda self: self.saved_lsn)
    @rule()
    def count_the_next_timers(self) -> None:
        edges = [self.timers.wheel.time_ms + wait for wait in (1, 3, 20, SLICE_MS, DAY_MS)]
        for at, count in enumerate(self.timers.count_due(edges)):
            assert count == sum(edges[at] <= ms < edges[at + 1] for ms in self.pending.values())

    @rule()
    def begin_or_end_a_slow_read(self) -> None:
        if self.snapshot is None:
            view = self.listing.enter_context(self.timers.index.reading((0, 0), 2 * START_MS))
            self.snapshot = view, dict(self.pending)
            return
        view, unchanged = self.snapshot
        found = {(offset, due_ms) for due_ms, offset in rows_of(view.first(10_000).due)}
        assert found >= unchanged.items()
        self.listing.close()
        self.snapshot = None

    @precondition(lambda self: self.saving is None and self.loading is None)
    @rule(wait=waits)
    def load_too_late(self, wait: int) -> None:
        """Let timers come due or be evicted while the loader is reading them."""
        self.publish([1, 2, 2, 3, 3, 3, 4, wait])
        self.begin_to_load()
        self.let_time_pass(wait, limit=6, disk_is_full=True)
        if self.loading is not None:
            self.end_loading()
        self.fire_all_that_is_due(0)

    @rule(written=st.booleans())
    def crash(self, written: bool) -> None:
        """Recover from the last checkpoint, or from the running one if `written`."""
        again = [*self.unsaved_log, *self.log]
        if self.saving is not None and written:
            self.write_checkpoint()
            again = self.log
        self.saving = self.loading = self.snapshot = None
        self.timers = Timers(self.store, self.now_ms, self.memory)
        if next(self.store.scan(), None):
            self.timers.load(self.saved_lsn)
        else:
            self.timers.clear()
        for kind, due in again:
            apply(self.timers, kind, due)
        self.timers.place()
        self.timers.fill()
        self.log = again
        self.unsaved_log = []

    @invariant()
    def counters_match(self) -> None:
        for step in (MINUTE_MS, DAY_MS):
            first = (self.now_ms // step - 15) * step
            axis = range(first, first + 30 * step, step)
            starts = [due_ms // step * step for due_ms in self.pending.values()]
            counts = self.timers.counts.reader().count([axis])
            assert counts.tolist() == [starts.count(start) for start in axis[:-1]]
        start_ms = (self.now_ms // MINUTE_MS + 1) * MINUTE_MS
        period = range(start_ms, start_ms + 200 * DAY_MS)
        total = self.timers.counts.reader().total(period.start, period.stop)
        assert total == sum(due_ms in period for due_ms in self.pending.values())

    @invariant()
    def pending_events_match(self) -> None:
        shown = [
            row for due in timers_between(self.timers, 0, START_MS * 2, 7) for row in rows_of(due)
        ]
        assert shown == sorted((due_ms, offset) for offset, due_ms in self.pending.items())

    @invariant()
    def wakeup_is_never_late(self) -> None:
        wakeup_ms = self.timers.next_wakeup_ms()
        first_ms = min(self.pending.values(), default=None)
        assert first_ms is None or (wakeup_ms is not None and wakeup_ms <= first_ms)

    def due_now(self) -> list[tuple[int, int]]:
        rows = sorted((due_ms, offset) for offset, due_ms in self.pending.items())
        return [row for row in rows if row[0] <= self.now_ms]


def apply(timers: Timers, kind: str, due: Due) -> None:
    if kind == "publish":
        timers.publish(due.due_ms, int(due.offsets[0]))
    elif kind == "move":
        timers.move(due)
    elif kind == "cancel":
        timers.cancel(due.offsets)
    else:
        timers.fire(due)


def test_a_timer_that_is_published_during_a_load_fires():
    model = TimersAgainstADictionary()
    with model.stack:
        model.start(160)
        model.publish(list(range(0, 400, 10)))
        while model.loading is None:
            model.fire_all_that_is_due(10)
            model.begin_to_load()
        model.publish([model.loading.start[0] - model.now_ms])
        model.end_loading()
        model.fire_all_that_is_due(400)


def test_a_slow_read_keeps_the_pages_that_checkpoints_merge():
    model = TimersAgainstADictionary()
    with model.stack:
        model.start(160)
        model.publish_through_checkpoints([[DAY_MS, 9 * DAY_MS]])
        model.begin_or_end_a_slow_read()
        model.publish_through_checkpoints([[n * DAY_MS, n * DAY_MS + 1] for n in range(2, 9)])
        model.begin_or_end_a_slow_read()


TestTimers = pytest.mark.long(TimersAgainstADictionary.TestCase)
TestTimers.settings = settings(max_examples=60, stateful_step_count=40, deadline=None)
