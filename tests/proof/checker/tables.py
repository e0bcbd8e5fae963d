"""The in-memory form of a history: one table per kind of operation or record."""

from dataclasses import dataclass, field
from typing import Any, Final

from tests.proof.checker.columns import NEVER, Int64s, Table
from tests.proof.history import Line

OK: Final = 0
FAIL: Final = 1
UNKNOWN: Final = 2
OUTCOMES: Final = {"ok": OK, "fail": FAIL, "unknown": UNKNOWN}

#: Results of cancel, reschedule and get.
DONE: Final = 0
FIRED: Final = 1
CANCELLED: Final = 2
MISSING: Final = 3
PENDING: Final = 4
ANSWERS: Final = {
    "cancelled": CANCELLED,
    "rescheduled": DONE,
    "already_fired": FIRED,
    "not_found": MISSING,
    "pending": PENDING,
    "fired": FIRED,
    None: MISSING,
}

_ASKED: Final = ("line", "row", "t_call", "t_ret", "wall_call", "wall_ret", "outcome")
#: The event fields that a publisher supplies.
_EVENT: Final = ("id", "due", "content", "relative", "expires")
_PARTITION_BITS: Final = 20


class Names:
    """A mapping from names to consecutive integers."""

    def __init__(self) -> None:
        self.all: list[str] = []
        self._numbers: dict[str, int] = {}

    def number(self, name: str) -> int:
        """Return the number of a name, assigning the next one if the name is new."""
        if name not in self._numbers:
            self._numbers[name] = len(self.all)
            self.all.append(name)
        return self._numbers[name]


@dataclass(frozen=True, slots=True)
class Operation:
    """A client call and its result, if any."""

    line: int
    call: Line
    #: None if the call never returned.
    answer: Line | None

    @property
    def args(self) -> dict[str, Any]:
        return self.call.args or {}

    @property
    def ret(self) -> dict[str, Any]:
        return (self.answer.ret or {}) if self.answer else {}

    @property
    def outcome(self) -> int:
        """The outcome of the call: OK, FAIL or UNKNOWN."""
        return OUTCOMES[self.answer.outcome or "unknown"] if self.answer else UNKNOWN

    @property
    def ok(self) -> bool:
        return self.outcome == OK

    @property
    def t_ret(self) -> int:
        """The monotonic time at which the call returned, or NEVER."""
        return self.answer.t_ns if self.answer else NEVER

    @property
    def wall_ret(self) -> int:
        """The wall time at which the call returned, or NEVER."""
        return self.answer.wall_ms if self.answer else NEVER


@dataclass(frozen=True, slots=True)
class Observation:
    """An observation: a history line that is neither a call nor a result."""

    line: int
    t_ns: int
    wall_ms: int
    f: str
    proc: str
    seen: dict[str, Any]


@dataclass(slots=True)
class Tables:
    """All tables and settings loaded from one history."""

    topics: Names = field(default_factory=Names)
    groups: Names = field(default_factory=Names)
    procs: Names = field(default_factory=Names)
    #: The wall time and monotonic time of the last line.
    end_wall_ms: int = 0
    end_t_ns: int = 0
    #: The monotonic time and wall time of the first line.
    begin: tuple[int, int] = (0, 0)
    lines: int = 0
    #: Partition counts and settings by topic, and the node's default settings.
    partitions: dict[int, int] = field(default_factory=dict)
    settings: dict[int, dict[str, int]] = field(default_factory=dict)
    defaults: dict[str, int] = field(default_factory=dict)

    # Client operations and deliveries.
    published: Table = field(
        default_factory=lambda: Table(
            *_ASKED,
            *_EVENT,
            "topic",
            "log",
            "offset",
            "duplicate",
            "conflict",
        )
    )
    changed: Table = field(
        default_factory=lambda: Table(*_ASKED, "topic", "log", "id", "move", "due", "answer")
    )
    got: Table = field(
        default_factory=lambda: Table(
            *_ASKED, "topic", "log", "id", "answer", "offset", "content", "due"
        )
    )
    delivered: Table = field(
        default_factory=lambda: Table(
            "line",
            "row",
            "t",
            "wall",
            "log",
            "group",
            "member",
            "position",
            "offset",
            "attempt",
            "id",
            "due",
            "content",
            "sent_ms",
            "key",
        )
    )
    acked: Table = field(default_factory=lambda: Table(*_ASKED, "log", "group", "position"))
    replayed: Table = field(
        default_factory=lambda: Table(
            "line",
            "row",
            "n",
            "log",
            "offset",
            "id",
            "due",
            "content",
            "published_ms",
            "position",
            "fired_ms",
        )
    )
    #: Infrequent calls, by operation name.
    operations: dict[str, list[Operation]] = field(default_factory=dict)
    #: Calls that never returned.
    stuck: list[Operation] = field(default_factory=list)
    observations: list[Observation] = field(default_factory=list)

    # Log records. `line` increases along each log.
    stored: Table = field(
        default_factory=lambda: Table("line", "row", "log", "offset", "ts", "letter", *_EVENT)
    )
    #: Events that retention carried to the end of the log. `ts` is the original publish time.
    carried: Table = field(
        default_factory=lambda: Table(
            "line",
            "row",
            "log",
            "offset",
            "ts",
            "letter",
            "due_now",
            "pending",
            "cancelled",
            *_EVENT,
        )
    )
    #: Group snapshots: the cursor with an empty range, then one row per settled range above it.
    stated: Table = field(
        default_factory=lambda: Table(
            "line", "row", "log", "group", "low", "start", "stop", "since", "ts"
        )
    )
    fired: Table = field(
        default_factory=lambda: Table("line", "row", "log", "position", "offset", "due", "ts")
    )
    cancelled: Table = field(default_factory=lambda: Table("line", "row", "log", "offset", "ts"))
    moved: Table = field(default_factory=lambda: Table("line", "row", "log", "offset", "due", "ts"))
    settled: Table = field(
        default_factory=lambda: Table(
            "line", "row", "log", "group", "start", "stop", "reason", "ts"
        )
    )
    begun: Table = field(
        default_factory=lambda: Table("line", "row", "log", "group", "position", "ts")
    )
    epochs: Table = field(default_factory=lambda: Table("line", "row", "log", "epoch", "ts"))
    #: The records of every replica, and each replica's end, by log and node.
    copied: Table = field(
        default_factory=lambda: Table("line", "row", "log", "node", "lsn", "epoch", "sum")
    )
    copy_ends: dict[int, dict[int, Observation]] = field(default_factory=dict)
    #: Samples of replica state. `life` identifies the node's incarnation.
    traced: Table = field(
        default_factory=lambda: Table("line", "row", "log", "node", "life", "epoch", "leads", "hw")
    )
    #: The rows of `stored` from recurring schedules. `series` identifies a name and generation.
    occurred: Table = field(
        default_factory=lambda: Table(
            "line",
            "row",
            "log",
            "offset",
            "name",
            "series",
            "occurrence",
            "due",
            "content",
        )
    )
    #: The reason and history line of each stored dead letter, by original log, group and offset.
    letters: dict[tuple[int, str, int], tuple[str, int]] = field(default_factory=dict)
    #: The WITHDRAW record of each position, by log number.
    withdrawn: dict[int, dict[int, Observation]] = field(default_factory=dict)
    #: The begin and end markers, by log number.
    begins: dict[int, Observation] = field(default_factory=dict)
    ends: dict[int, Observation] = field(default_factory=dict)

    def log(self, topic: str, partition: int) -> int:
        """Return the number that identifies a partition's log."""
        return self.topics.number(topic) << _PARTITION_BITS | partition

    def log_name(self, log: int) -> str:
        """Return the "topic/partition" name for a log number."""
        topic = log >> _PARTITION_BITS
        partition = log & ((1 << _PARTITION_BITS) - 1)
        return f"{self.topics.all[topic]}/{partition}"

    def log_topic(self, log: int) -> int:
        return log >> _PARTITION_BITS

    def window_ms(self, topic: int) -> int:
        """Return a topic's dedup window, or NEVER if the history does not give one."""
        return self.settings.get(topic, {}).get(
            "dedup_window_ms", self.defaults.get("dedup_window_ms", NEVER)
        )

    def asked(self, f: str) -> list[Operation]:
        """Return the calls of operation `f`."""
        return self.operations.get(f, [])

    def seen(self, f: str) -> list[Observation]:
        """Return the observations of kind `f`."""
        return [observation for observation in self.observations if observation.f == f]

    def slack_ms(self) -> int:
        """Return the largest possible disagreement between wall times in this history.

        This is the sum of the clock steps for a standalone node, and the largest skew for a
        cluster.
        """
        observations = self.seen("clock")
        apart = [
            abs(int(observation.seen["offset_ms"]))
            for observation in observations
            if "offset_ms" in observation.seen
        ]
        steps = [
            abs(int(one.seen["step_ms"])) for one in observations if "offset_ms" not in one.seen
        ]
        return sum(steps) + 2 * max(apart, default=0)


def topics_of(logs: Int64s) -> Int64s:
    """Convert log numbers to topic numbers."""
    return logs >> _PARTITION_BITS
