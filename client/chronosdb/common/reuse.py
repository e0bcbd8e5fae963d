"""The options of a publish that uses an id again: `replace`, `max_wait`, `if_pending` and `until`."""

from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from chronosdb.common.arguments import span_ms
from chronosdb.wire import messages as m
from chronosdb.wire.effects import UNTIL_STARTED, Terms, Verb
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.limits import MAX_DELAY_MS

#: If a call has waited this long to be sent, its request says so. The node then judges which events
#: were pending as of the time of the call.
LATE_CALL_MS: Final = 250
_VERBS: Final = {"replace": Verb.REPLACE, "keep": Verb.KEEP, "compare": Verb.PUBLISH}


class JobSend(NamedTuple):
    """What a typed task passes as `until`, so that its publish follows the rules for a job's id."""

    #: The option itself.
    until: str | None
    #: In a transaction, 16 bytes by which the job can be found afterwards.
    token: bytes = b""


class Reuse(NamedTuple):
    """How a publish treats a pending event that has the same id: it replaces it or keeps it.

    An earlier event with that id that has fired or was cancelled does not block the publish.
    """

    #: REPLACE or KEEP; or PUBLISH, for a job that does neither.
    verb: Verb
    #: As in `Terms`.
    max_wait_ms: int = 0
    called_ms: int = 0
    is_job: bool = False
    send: bytes = b""

    @classmethod
    def of(cls, request: m.ReuseIds, now_ms: int = 0) -> Reuse:
        """Return the options that a request carries. `now_ms` is needed if it has `waited_ms`."""
        called_ms = 0 if request.waited_ms is None else now_ms - request.waited_ms
        if request.until == "started":
            called_ms = UNTIL_STARTED
        return cls(_VERBS[request.if_pending], request.max_wait_ms, called_ms, request.is_job)

    @property
    def keeps(self) -> bool:
        """Whether the earlier event stays, in place of the new one."""
        return self.verb == Verb.KEEP

    @property
    def terms(self) -> Terms:
        """The options besides the verb."""
        return Terms(self.max_wait_ms, self.called_ms, self.is_job, self.send)

    def request_after(self, waited_ms: int) -> Callable[..., m.ReuseIds]:
        """Return the constructor of the request for a call that was made `waited_ms` ago."""
        if self.verb == Verb.PUBLISH:
            return partial(m.ReuseIds, if_pending="compare", is_job=True)
        until_started = self.called_ms == UNTIL_STARTED
        is_late = waited_ms >= LATE_CALL_MS and not until_started
        return partial(
            m.ReuseIds,
            if_pending="keep" if self.keeps else "replace",
            until="started" if until_started else "due",
            waited_ms=min(waited_ms, MAX_DELAY_MS) if is_late else None,
            max_wait_ms=self.max_wait_ms,
            is_job=self.is_job and self.keeps and (until_started or is_late),
        )

    def missing_id(self, events: str = "the event") -> InvalidArgument:
        """Return the error for events that have no id."""
        if self.keeps:
            return InvalidArgument(f"if_pending needs the message_id of {events} to keep")
        return InvalidArgument(f"replace=True needs the message_id of {events} to replace")


REPLACE: Final = Reuse(Verb.REPLACE)
KEEP: Final = Reuse(Verb.KEEP)


def check_reuse(
    replace: bool, max_wait: object, if_pending: object, until: object = None
) -> Reuse | None:
    """Validate these options of a publish without a node. Return None if none is set.

    Raises:
        TypeError, InvalidArgument: one is invalid, or contradicts another.
    """
    if isinstance(until, JobSend):
        own = check_reuse(replace, max_wait, if_pending, until.until) or Reuse(Verb.PUBLISH)
        return own._replace(is_job=True, send=until.token)
    reuse = _check_verb(replace, max_wait, if_pending)
    if until is None:
        return reuse
    if until not in ("due", "started"):
        raise InvalidArgument(f"until can only be 'due' or 'started', not {until!r:.40}")
    if reuse is None:
        raise InvalidArgument("until says how long replace or if_pending applies: set one of them")
    return reuse._replace(called_ms=UNTIL_STARTED) if until == "started" else reuse


def _check_verb(replace: bool, max_wait: object, if_pending: object) -> Reuse | None:
    """Validate `replace`, `max_wait` and `if_pending`, and return what they ask for."""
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
    return Reuse(Verb.REPLACE, max_wait_ms)
