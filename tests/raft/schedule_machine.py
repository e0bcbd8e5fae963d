"""The state machine, with short ways to change schedules."""

from collections.abc import Mapping
from typing import Any

from chronosdb.raft import Command, CreateTopic, PutSchedule, Request, Result, ScheduleInfo
from chronosdb.raft.machine.state import ClusterState


class Machine:
    """A state with a topic "t"."""

    def __init__(self) -> None:
        self.state = ClusterState()
        self.index = 0
        self.do(CreateTopic("t", 1))

    def do(self, command: Command) -> Result:
        self.index += 1
        return self.state.apply(Request("c", self.index, 0, command), self.index)

    def put(self, name: str = "s", *, now_ms: int = 100, **changes: Any) -> Result:
        """Put a default schedule with `changes` applied."""
        fields: dict[str, Any] = {"topic": "t", "definition": b"hourly", "paused": False}
        return self.do(PutSchedule(name, now_ms=now_ms, **fields | changes))

    @property
    def schedules(self) -> Mapping[str, ScheduleInfo]:
        return self.state.view.schedules
