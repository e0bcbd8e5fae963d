"""The exceptions with which a handler decides what happens to its event, and the nack for each."""

from traceback import format_exception_only
from typing import NamedTuple

from chronosdb.common.arguments import span_ms
from chronosdb.common.json_payload import result_json
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.event import Duration
from chronosdb.wire.limits import MAX_DELAY_MS
from chronosdb.wire.messages import ErrorTrace
from chronosdb.wire.statuses import ENDINGS
from chronosdb.wire.traces import bounded_reason, bounded_trace, trace_of


class RetryLater(Exception):
    """Raised by a handler to retry its event after `delay`, or after the topic's backoff.

    The attempt counts towards the topic's `max_attempts`, unless `counts` is false.
    """

    def __init__(
        self, delay: Duration | None = None, reason: str = "", *, counts: bool = True
    ) -> None:
        super().__init__(delay, reason)
        self.counts = bool(counts)
        self.delay = None if delay is None else span_ms("delay", delay, MAX_DELAY_MS) / 1000
        self.reason = str(reason) or "the handler asked for a retry"


class Reject(Exception):
    """Raised by a handler to make its event a dead letter, without further attempts."""

    def __init__(self, reason: str = "") -> None:
        super().__init__(reason)
        self.reason = str(reason) or "the handler rejected the event"


class Verdict(NamedTuple):
    """The fields of `wire.messages.Nack` that follow those naming its event."""

    delay_ms: int | None
    reason: str
    final: bool = False
    counts: bool = True
    error: ErrorTrace | None = None


class Ending(NamedTuple):
    """How an attempt has ended, as in `wire.messages.Reported`."""

    ended_as: str
    reason: str = ""
    error: ErrorTrace | None = None
    result_json: str = ""


def ending(
    ended_as: str, reason: str, error: BaseException | ErrorTrace | None, result: object = None
) -> Ending:
    """Validate the arguments of a report, and fit its texts into their limits."""
    if ended_as not in ENDINGS:
        raise InvalidArgument(f"ended_as must be one of {', '.join(ENDINGS)}, not {ended_as!r:.40}")
    if ended_as == "succeeded" and (reason or error is not None):
        raise InvalidArgument('a reason or an error needs ended_as="failed" or "retried"')
    if ended_as != "succeeded" and result is not None:
        raise InvalidArgument('a result needs ended_as="succeeded"')
    how = verdict(reason, error=error)
    return Ending(ended_as, how.reason, how.error, result_json(result))


def verdict(
    reason: str,
    delay: Duration | None = None,
    *,
    final: bool = False,
    counts: bool = True,
    error: BaseException | ErrorTrace | None = None,
) -> Verdict:
    """Validate the arguments of a nack, and fit its texts into their limits."""
    delay_ms = None if delay is None else span_ms("delay", delay, MAX_DELAY_MS)
    if not isinstance(reason, str):
        raise TypeError(f"reason must be a str, not {type(reason).__name__}")
    if isinstance(error, ErrorTrace):
        given = bounded_trace(error.error_type, error.error_place, error.traceback)
        reason, trace = bounded_reason(reason or error.error_type, given)
        return Verdict(delay_ms, reason, final, bool(counts), trace)
    if not isinstance(error, BaseException | None):
        raise TypeError(f"error must be an exception, not {type(error).__name__}")
    if error is not None and not reason:
        reason = "".join(format_exception_only(error)).strip()
    reason, trace = bounded_reason(reason, None if error is None else trace_of(error))
    return Verdict(delay_ms, reason, final, bool(counts), trace)
