"""Whether an unavailable result is the fault of the endpoint, of a key or of the event (no I/O).

An endpoint either *answers* about an event, with any status, or is *unavailable*: unreachable, silent,
or responding with a status in `UNAVAILABLE`. The evidence is kept by *source*: an event's key, or the
event itself if it has none. `attempt_rules` decides whether a failed call uses an attempt.
"""

from collections import Counter, OrderedDict
from collections.abc import Hashable
from dataclasses import dataclass
from typing import Final, NamedTuple

from chronosdb.node.frontends.webhooks import attempt_rules
from chronosdb.node.frontends.webhooks.attempt_rules import Finding, Situation
from chronosdb.node.frontends.webhooks.statuses import (
    COME_BACK_LATER,
    UNANSWERED,
    Result,
    status_of,
)

#: The endpoint is down once this many sources have failed in a row, or connections to it.
_DOWN_AFTER: Final = 3
#: After this many failures in a row, a key gets one call at a time, so far apart.
_LIMITED_AFTER: Final = 3
_KEY_PAUSE_S: Final = 1.0
_SOURCES_MAX: Final = 10_000
_RETRY_MAX_S: Final = 60.0
#: The longest that an event waits because its key or the endpoint fails, and so after they recover.
_WAIT_MAX_S: Final = 300.0


class Failure(NamedTuple):
    """An unavailable result of a request that was sent."""

    source: Hashable
    event: Hashable
    attempt: int
    result: Result
    #: Whether the response asks for fewer calls, with 429 or `Retry-After`.
    asks_for_pause: bool
    #: Whether the endpoint was answering when the call began.
    was_up: bool
    #: What a check showed just before the call.
    finding: Finding
    #: Whether it timed out while the server may have been busy with another event.
    was_blocked: bool
    started_s: float
    timeout_s: float


class Verdict(NamedTuple):
    """What a failure means."""

    #: Whether it uses one of the event's attempts.
    counts: bool
    #: Whether it says something about the whole endpoint, so that all calls slow down.
    is_general: bool
    #: The event's delay if it does not count.
    delay_s: float


@dataclass(slots=True)
class _Record:
    """The failures of one source."""

    #: The number of the endpoint's answers at the last failure.
    answers: int = -1
    #: The failures since the source's own last answer, and the times of the first and the last.
    in_a_row: int = 0
    since_s: float = 0.0
    last_s: float = 0.0
    #: Whether other sources were answered during these failures.
    is_suspect: bool = False
    last_result: Result | None = None


class Blame:
    """The recent results of one endpoint. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._answers = 0
        self._last_answered: Hashable = None
        self._records = OrderedDict[Hashable, _Record]()
        self._in_flight = Counter[Hashable]()
        #: Since the latest answer: the sources and events that have failed, up to `_DOWN_AFTER`
        #: each, the failed connections, and the time of the first of all these.
        self._sources: set[Hashable] = set()
        self._events: set[Hashable] = set()
        self._not_sent = 0
        self._failing_since_s: float | None = None
        #: Up to two of those sources, including the suspects that `_sources` leaves out.
        self._all_sources: set[Hashable] = set()

    @property
    def is_down(self) -> bool:
        """Whether the endpoint as a whole is unavailable."""
        return len(self._sources) + self._not_sent >= _DOWN_AFTER

    @property
    def needs_fresh_probe(self) -> bool:
        """Whether it is down by the results of requests, so that their events may be the cause."""
        return self.is_down and not self._not_sent

    @property
    def is_up(self) -> bool:
        """Whether the endpoint has answered, and at most one source has failed since."""
        return self._answers > 0 and len(self._sources) <= 1 and not self._not_sent

    def outage_s(self, now_s: float) -> float:
        """Return how long the endpoint has been failing without an answer."""
        return 0.0 if self._failing_since_s is None else now_s - self._failing_since_s

    def outage_delay_s(self, now_s: float) -> float:
        """Return how long an event that has failed waits because of the outage."""
        return min(self.outage_s(now_s) / 2, _WAIT_MAX_S)

    def skip_s(self, source: Hashable, now_s: float) -> float:
        """Return how long an event must wait without a call because its key keeps failing, or 0."""
        record = self._records.get(source)
        if record is None or record.in_a_row < _LIMITED_AFTER or self.is_down:
            return 0.0
        if not self._in_flight[source] and now_s >= record.last_s + _KEY_PAUSE_S:
            return 0.0
        return min(max((now_s - record.since_s) / 2, 2 * _KEY_PAUSE_S), _WAIT_MAX_S)

    def failure_to_check(self, source: Hashable, now_s: float, timeout_s: float) -> Result | None:
        """Return a source's last failure, if a check would decide whether its repetition counts."""
        if not self.awaits_answer(source):
            return None
        record = self._records[source]
        situation = self._situation_without_answers(record)
        is_open = attempt_rules.depends_on_check(situation, now_s - record.since_s, timeout_s)
        return record.last_result if is_open else None

    def awaits_answer(self, source: Hashable) -> bool:
        """Tell whether a source has failed, and the endpoint has answered nothing since."""
        record = self._records.get(source)
        return record is not None and record.answers == self._answers

    def begin(self, source: Hashable) -> None:
        """Count a call that starts."""
        self._in_flight[source] += 1

    def end(self, source: Hashable) -> None:
        """Undo `begin`."""
        self._in_flight[source] -= 1
        if not self._in_flight[source]:
            del self._in_flight[source]

    def answered(self, source: Hashable) -> None:
        """Record an answer, whether it accepts the event or not."""
        self._answers += 1
        self._last_answered = source
        if (record := self._records.get(source)) is not None:
            record.in_a_row = 0
            record.is_suspect = False
        if self._failing_since_s is not None:
            self._sources.clear()
            self._events.clear()
            self._all_sources.clear()
            self._not_sent = 0
            self._failing_since_s = None

    def not_sent(self, now_s: float) -> None:
        """Record that no connection could be made."""
        self._not_sent += 1
        self._begin_failing(now_s)

    def failed(self, failure: Failure, now_s: float) -> Verdict:
        """Record an unavailable result, and judge it."""
        self._begin_failing(now_s)
        record = self._record(failure.source)
        # A first failure may be the start of an outage. Once records are evicted, none is surely first.
        is_repeat = record.answers >= 0 or len(self._records) >= _SOURCES_MAX
        # Other calls got through since the source last failed.
        is_contradicted = self._answers > max(record.answers, 0)
        record.is_suspect |= is_contradicted and record.in_a_row > 0
        if not record.in_a_row:
            record.since_s = now_s
        record.answers = self._answers
        record.in_a_row = record.in_a_row + 1
        record.last_s = now_s
        if not record.is_suspect and len(self._sources) < _DOWN_AFTER:
            self._sources.add(failure.source)
        if len(self._events) < _DOWN_AFTER:
            self._events.add(failure.event)
        if len(self._all_sources) < 2:
            self._all_sources.add(failure.source)
        record.last_result = failure.result
        if is_repeat and is_contradicted and failure.was_up:
            situation = Situation.OTHERS_PASS
        else:
            situation = self._situation_without_answers(record)
        # The check was chosen when the call began, so the table is read as of that time.
        failing_s = max(failure.started_s - record.since_s, 0.0)
        rows = [situation, Situation.BEHIND_ANOTHER] if failure.was_blocked else [situation]
        is_to_blame = all(
            attempt_rules.counts(row, failure.finding, failing_s, failure.timeout_s) for row in rows
        )
        counts = failure.attempt > 1 and status_of(failure.result) != 429 and is_to_blame
        return Verdict(counts, self._is_general(failure, record), self._delay_s(failure, now_s))

    def _situation_without_answers(self, record: _Record) -> Situation:
        """Return the situation of a source when no other call shows that the endpoint works."""
        assert record.last_result is not None
        status = status_of(record.last_result)
        if self._not_sent or status in COME_BACK_LATER:
            return Situation.OUTAGE
        if len(self._events) < _DOWN_AFTER:
            return Situation.ALONE_UNANSWERED if status in UNANSWERED else Situation.ALONE_BROKEN
        return Situation.ONE_KEY if len(self._all_sources) == 1 else Situation.OUTAGE

    def _is_general(self, failure: Failure, record: _Record) -> bool:
        if failure.asks_for_pause:
            others_get_through = self._last_answered not in {None, failure.source}
            if failure.source == failure.event or not others_get_through:
                return True
        return not record.is_suspect and len(self._sources) + self._not_sent > 1

    def _delay_s(self, failure: Failure, now_s: float) -> float:
        """Return a delay that leaves the next calls to other events, which show who is at fault."""
        backoff_s = min(2.0 ** min(failure.attempt - 1, 16), _RETRY_MAX_S)
        two_calls_s = 3 * (now_s - failure.started_s)
        return max(backoff_s, two_calls_s, self.outage_delay_s(now_s))

    def _begin_failing(self, now_s: float) -> None:
        if self._failing_since_s is None:
            self._failing_since_s = now_s

    def _record(self, source: Hashable) -> _Record:
        record = self._records.setdefault(source, _Record())
        self._records.move_to_end(source)
        if len(self._records) > _SOURCES_MAX:
            self._records.popitem(last=False)
        return record
