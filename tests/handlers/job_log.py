"""What the users of a typed task could observe. A job's number is its argument, and is unique."""

from dataclasses import dataclass, field
from math import inf

UNFINISHED = ("waiting", "running", "retrying")
#: What a handle says of a job that retention has deleted.
GONE = "unknown"


@dataclass(eq=False)
class Send:
    number: int
    id: str
    #: "", "replace" or "keep".
    reuse: str
    begin_s: float
    #: Infinite if the call has failed, and so may take effect at any time.
    end_s: float = inf
    #: "stored", "duplicate" or "conflict"; empty if that is unknown.
    outcome: str = ""


@dataclass(eq=False)
class Start:
    """One call of the task."""

    number: int
    offset: int
    attempt: int
    begin_s: float
    end_s: float = inf
    #: What it has returned. No two calls return the same.
    result: str | None = None
    #: Whether its transaction publishes an event, for which a full disk may have no room.
    has_effects: bool = False


@dataclass(frozen=True)
class Sight:
    """An answer of `Job.status`, or of `Job.result` if `is_wait`."""

    number: int
    begin_s: float
    end_s: float
    state: str
    result: str | None = None
    is_wait: bool = False


@dataclass(eq=False)
class Request:
    """A "cancel" of a job's number, or a "rerun" or a "purge" of the failed jobs of an id."""

    verb: str
    target: int | str
    begin_s: float
    end_s: float = inf
    #: Whether a cancel has returned True.
    has_acted: bool = False


@dataclass
class JobLog:
    sends: dict[int, Send] = field(default_factory=dict)
    starts: list[Start] = field(default_factory=list)
    sights: list[Sight] = field(default_factory=list)
    requests: list[Request] = field(default_factory=list)
    #: Each call of the hook: the job's number, and the time.
    hooks: list[tuple[int, float]] = field(default_factory=list)
    #: In the end, the numbers in each listing: "replay", "failed", "dead letters" and "receipts".
    listed: dict[str, list[int]] = field(default_factory=dict)
