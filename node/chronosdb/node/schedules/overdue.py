"""The runs that were due before a pause, and that a partition could not store then.

The scheduler's rounds publish them under their own generation's ids and content, as `catch_up`
says, whatever has become of the schedule since.
"""

from typing import override

from chronosdb.node.schedules.schedule import Plan
from chronosdb.raft import OverdueRuns, ScheduleInfo
from chronosdb.sched import Wanted, wanted


class OverduePlan(Plan):
    """A schedule as it was at a pause. It ends at that time."""

    def __init__(self, present: ScheduleInfo, runs: OverdueRuns) -> None:
        fields = runs._asdict()
        self.until_ms: int = fields.pop("until_ms")
        super().__init__(present._replace(**fields))
        self.next_ms = self.first_after(runs.done_ms)

    @override
    def wanted(self, now_ms: int) -> Wanted:
        until_ms = self.until_ms
        now_ms = until_ms if self.catch_up in {"all", "latest"} else max(now_ms, until_ms)
        found, following = wanted(
            self.rule,
            self.catch_up,
            done_ms=self.info.done_ms,
            now_ms=now_ms,
            until_ms=now_ms,
            limit=self.limit,
        )
        # The pause would have cancelled a run that its jitter still delayed.
        return Wanted([one for one in found if self.row(one).due_ms <= until_ms], following)

    @override
    def passed_ms(self, following: int | None) -> int:
        return self.until_ms if following is None else min(self.until_ms, following - 1)
