"""The options of a publish that uses an id again: `replace`, `max_wait` and `if_pending`."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Final, NamedTuple

from chronosdb.wire import messages as m
from chronosdb.wire.arguments import span_ms
from chronosdb.wire.effects import Verb
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.limits import MAX_DELAY_MS


class Reuse(NamedTuple):
    """What a publish does about a pending event with its id. One that has ended is no obstacle."""

    verb: Verb
    #: Above 0 exactly for a DEBOUNCE.
    max_wait_ms: int = 0

    @classmethod
    def of(cls, request: m.Replace) -> Reuse:
        """Return what a request asks for."""
        if isinstance(request, m.Debounce):
            return cls(Verb.DEBOUNCE, request.max_wait_ms)
        return KEEP if isinstance(request, m.KeepPending) else REPLACE

    @property
    def request(self) -> Callable[..., m.Replace]:
        """The constructor of its request, which takes the fields of a `Replace`."""
        if self.max_wait_ms:
            return partial(m.Debounce, max_wait_ms=self.max_wait_ms)
        return m.KeepPending if self == KEEP else m.Replace

    def missing_id(self, events: str = "the event") -> InvalidArgument:
        """Return the error for events that have no id."""
        if self == KEEP:
            return InvalidArgument(f"if_pending needs the message_id of {events} to keep")
        return InvalidArgument(f"replace=True needs the message_id of {events} to replace")


REPLACE: Final = Reuse(Verb.REPLACE)
KEEP: Final = Reuse(Verb.KEEP)


def check_reuse(replace: bool, max_wait: object, if_pending: object) -> Reuse | None:
    """Validate these options of a publish without a node. Return None if none is set.

    Raises:
        TypeError, InvalidArgument: one is invalid, or contradicts another.
    """
    if if_pending is not None:
        if if_pending != "keep":
            raise InvalidArgument(f"if_pending can only be 'keep', not {if_pending!r:.40}")
        if replace or max_wait is not None:
            raise InvalidArgument(
                "if_pending keeps the pending event, but replace and max_wait replace it: choose one"
            )
        return KEEP
    if max_wait is None:
        return REPLACE if replace else None
    if not replace:
        raise InvalidArgument(
            "max_wait limits how long replacements delay an event: set replace too"
        )
    if not (max_wait_ms := span_ms("max_wait", max_wait, MAX_DELAY_MS)):
        raise InvalidArgument("max_wait must be above 0; leave it out for no limit")
    return Reuse(Verb.DEBOUNCE, max_wait_ms)


def needs_level_4(effects: Iterable[m.TopicEffects]) -> bool:
    """Tell whether a transaction has `max_wait` or `if_pending`."""
    return any(Verb.KEEP in one.verbs or Verb.DEBOUNCE in one.verbs for one in effects)


class TransactAtLevel4(m.Transact, frozen=True, array_like=True, tag=142):
    """The same request, with verbs that an older node would only call unknown."""

    level = 4
    feature = "max_wait or if_pending"
