"""The input to every invariant check: the history tables and the dumped logs."""

from collections.abc import Iterator
from dataclasses import dataclass, field

from tests.proof.checker.brackets import Bracket
from tests.proof.checker.columns import NEVER, Int64s, Rows
from tests.proof.checker.curve import Curve
from tests.proof.checker.logs import PartitionLog
from tests.proof.checker.tables import Tables, topics_of


@dataclass(frozen=True, slots=True)
class Named:
    """The events that a message id referred to while a log ended between two lines."""

    log: PartitionLog
    least: int
    most: int
    #: Indices into the log's events, oldest first. An id can be reused after the dedup window.
    records: list[int]


@dataclass(frozen=True, slots=True)
class Case:
    """A parsed history with its partition logs and their commit bounds."""

    tables: Tables
    logs: dict[int, PartitionLog]
    brackets: dict[int, Bracket]
    _curves: dict[int, Curve] = field(default_factory=dict)

    def by_log(self, rows: Rows) -> Iterator[tuple[PartitionLog, Rows]]:
        """Group rows by log, skipping logs that were not dumped."""
        for number, some in rows.by("log").items():
            if number in self.logs:
                yield self.logs[number], some

    def logs_of(self, topic: str) -> list[PartitionLog]:
        number = self.tables.topics.number(topic)
        return [log for log in self.logs.values() if self.tables.log_topic(log.number) == number]

    def partition(self, log: PartitionLog) -> int:
        return int(log.name.rpartition("/")[2])

    def curve(self, log: PartitionLog) -> Curve:
        """Return the log's pending event count after each record."""
        if log.number not in self._curves:
            self._curves[log.number] = Curve(log)
        return self._curves[log.number]

    def may_withhold(self) -> bool:
        """Return whether downtime or a clock step may have kept expired events from being settled."""
        is_stepped = any(one.seen["step_ms"] for one in self.tables.seen("clock"))
        return is_stepped or bool(self.tables.seen("crash") or self.tables.seen("stop"))

    def first_step_back_ms(self) -> int:
        """Return the earliest wall time that repeated after a backward clock step, or NEVER."""
        back = [one for one in self.tables.seen("clock") if one.seen["step_ms"] < 0]
        return min((one.wall_ms for one in back), default=NEVER)

    def topics(self, rows: Rows) -> Int64s:
        """Return the topic number of each row."""
        return topics_of(rows["log"])

    def is_dead_letters(self, number: int) -> bool:
        """Return whether the log belongs to a dead-letter topic."""
        return self.tables.topics.all[self.tables.log_topic(number)].endswith(".dlq")

    def named(self, rows: Rows, i: int) -> list[Named]:
        """Resolve the message id of request `i` in each log of its topic, as of that request."""
        times = (int(rows[name][i]) for name in ("t_call", "t_ret", "wall_ret"))
        t_call, t_ret, wall_ret = times
        topic = int(rows["topic"][i])
        found = []
        for log in self.logs.values():
            if self.tables.log_topic(log.number) == topic:
                least, most = self.brackets[log.number].reach(t_call, t_ret, wall_ret)
                found.append(
                    Named(log, least, most, log.records_of(int(rows["id"][i]), least, most))
                )
        return found

    def at(self, rows: Rows, i: int) -> str:
        """Return the "topic/partition" name of row `i`."""
        return self.tables.log_name(int(rows["log"][i]))
