"""The options of a task and of a job, and the topic that a task's options describe."""

import datetime as dt
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, TypedDict

from chronosdb.client import InvalidArgument, check_timing
from chronosdb.common.arguments import check_count, check_name, span_ms
from chronosdb.common.controls import check_control
from chronosdb.wire.choices import IfPending, Mode, Until
from chronosdb.wire.event import Duration, Key, Meta, Time

CATCH_UP: Final = "latest"
_HOUR_MS: Final = 3_600_000
_MAX_BACKOFF_MS: Final = 366 * 24 * _HOUR_MS


class TaskOptions(TypedDict, total=False):
    """The options of `Tasks.task`."""

    #: The last part of the topic's name. The default is the function's name.
    name: str
    #: Names that the task had before. Its workers also run the jobs that were sent under these.
    former_names: Sequence[str]
    #: The failures after which a job is a dead letter; 20 by default.
    max_attempts: int
    #: The first delay before a retry (1 s), which then doubles up to `max_backoff` (1 h).
    backoff: Duration
    max_backoff: Duration
    #: The time after which an `async def` call is cancelled; 5 minutes by default.
    timeout: Duration
    #: The simultaneous jobs in each process; 8 by default.
    concurrency: int
    #: The starts per second in all processes together.
    rate: float | None
    #: Under a process's own `concurrency`, the task with the highest priority goes first.
    priority: int
    #: "keyed" runs each key's jobs in order, and "fair" lets the keys take turns.
    mode: Mode
    #: When to send a job without arguments, and the time zone of that.
    cron: str | None
    tz: str | dt.tzinfo
    #: The runs to make up for after downtime: "latest" by default, "all", "none", or an age.
    catch_up: Duration


class SendOptions(TypedDict, total=False):
    """The options of `Task.using`, which are those of `Client.publish`."""

    message_id: str
    key: Key | None
    meta: Meta
    at: Time | None
    after: Duration | None
    expires_at: Time | None
    expires_after: Duration | None
    replace: bool
    max_wait: Duration | None
    if_pending: IfPending | None
    until: Until | None


def check_names(what: str, given: Any, known: type) -> None:
    """Raise TypeError for an option that the TypedDict `known` lacks."""
    if unknown := sorted(given.keys() - known.__annotations__.keys()):
        choices = ", ".join(known.__annotations__)
        raise TypeError(f"{what} has no option {unknown[0]!r}; it has {choices}")


@dataclass(frozen=True, slots=True)
class Declaration:
    """What a task needs on the nodes."""

    topic: str
    #: The header that names its jobs.
    meta: dict[str, str]
    #: The topic's settings that belong to the code.
    policy: dict[str, int]
    options: TaskOptions
    #: What its former names need.
    former: tuple[Declaration, ...] = ()

    @classmethod
    def of(cls, app: str, name: str, options: TaskOptions) -> Declaration:
        """Validate the options that a handler does not take."""
        first_ms = span_ms("backoff", options.get("backoff", 1), _MAX_BACKOFF_MS)
        longest = options.get("max_backoff", max(first_ms, _HOUR_MS) / 1000)
        policy = {
            "max_attempts": check_count("max_attempts", options.get("max_attempts", 20), 1, 65_535),
            "backoff_ms": first_ms,
            "backoff_max_ms": span_ms("max_backoff", longest, _MAX_BACKOFF_MS),
        }
        if policy["backoff_max_ms"] < first_ms:
            raise InvalidArgument(f"max_backoff of {name} must be at least its backoff")
        if options.get("rate") is not None:
            check_control("rate", options["rate"], "rate")
        if options.get("cron") is not None:
            catch_up = options.get("catch_up", CATCH_UP)
            check_timing(cron=options["cron"], tz=options.get("tz", "UTC"), catch_up=catch_up)
        elif "cron" not in options and (idle := sorted(options.keys() & {"tz", "catch_up"})):
            raise InvalidArgument(f"{idle[0]} of {name} has no effect without cron")
        # A former name's group keeps its mode, and its schedule moves to the present name.
        kept = options.copy()
        kept.pop("mode", None)
        kept.pop("cron", None)
        names = options.get("former_names", ())
        former = tuple(
            cls(_topic(app, one), {"task": one}, policy, kept)
            for one in dict.fromkeys([names] if isinstance(names, str) else names)
        )
        return cls(_topic(app, name), {"task": name}, policy, options, former)


def _topic(app: str, name: str) -> str:
    return check_name("topic", f"{app}.{name}")
