"""Catch-up policies: which missed occurrences of a schedule are still published."""

from itertools import takewhile
from typing import Final, Literal, NamedTuple

from chronosdb.sched.recurrence import Recurrence

#: Publish "all" missed occurrences, only the "latest", "none", or those up to this many ms old.
CatchUp = Literal["all", "latest", "none"] | int

#: An occurrence that is at most this late does not count as missed.
GRACE_MS: Final = 1_000

#: The binary search for the latest occurrence becomes a linear scan below this span.
_SCAN_MS: Final = 60_000


class Wanted(NamedTuple):
    """The occurrences to publish, in order, and the next occurrence after them, if any."""

    occurrences: list[int]
    following: int | None


def wanted(
    rule: Recurrence, catch_up: CatchUp, *, done_ms: int, now_ms: int, until_ms: int, limit: int
) -> Wanted:
    """Return the times for which a schedule should now publish events, at most `limit` of them.

    The search starts after `done_ms`, the last time already handled. It ends at `until_ms`,
    inclusive. The `catch_up` policy decides which missed (past) times are included.
    """
    assert now_ms <= until_ms, (now_ms, until_ms)
    found: list[int] = []
    for occurrence in rule.after(_wanted_after(rule, catch_up, done_ms, now_ms)):
        if occurrence > until_ms or len(found) == limit:
            return Wanted(found, occurrence)
        found.append(occurrence)
    return Wanted(found, None)


def latest(rule: Recurrence, after_ms: int, now_ms: int) -> int | None:
    """Return the latest occurrence in (`after_ms`, `now_ms`], or None."""
    # Invariant: (`none_after_ms`, `now_ms`] has no occurrence. Bisect, because rules can be uneven.
    none_after_ms = now_ms
    while none_after_ms - after_ms > _SCAN_MS:
        middle_ms = (after_ms + none_after_ms) // 2
        first = next(rule.after(middle_ms), None)
        if first is None or first > now_ms:
            none_after_ms = middle_ms
        else:
            after_ms = first - 1
    return max(takewhile(lambda o: o <= now_ms, rule.after(after_ms)), default=None)


def _wanted_after(rule: Recurrence, catch_up: CatchUp, done_ms: int, now_ms: int) -> int:
    """Return the time after which the `catch_up` policy wants the occurrences published."""
    match catch_up:
        case "all":
            return done_ms
        case "latest":
            newest = latest(rule, done_ms, now_ms)
            return done_ms if newest is None else newest - 1
        case "none":
            return max(done_ms, now_ms - GRACE_MS - 1)
        case int():
            return max(done_ms, now_ms - catch_up - GRACE_MS - 1)
