"""The operation that runs any declared request on its partition's leader."""

from typing import Any, cast

from msgspec.structs import replace

from chronosdb.node.api.base_session import BaseSession
from chronosdb.node.api.leader_requests import LEADER_REQUESTS
from chronosdb.node.api.operations import changes, pending, stories  # noqa: F401 - for their routes
from chronosdb.node.broker.router import Routable
from chronosdb.node.peers.fanout_messages import ListLastLetters
from chronosdb.node.peers.stateless_messages import RescheduleEvents
from chronosdb.node.peers.task_messages import (
    MAX_RESULTS,
    MAX_TALLY_EVENTS,
    FindFailures,
    ReadResults,
    Tallies,
    Tally,
    TallyTasks,
)
from chronosdb.wire import messages as m
from chronosdb.wire.limits import MAX_LABEL_CHARS

# Some requests are not in the client protocol, and front ends may not import `peers`.
__all__ = [
    "MAX_RESULTS",
    "MAX_TALLY_EVENTS",
    "FindFailures",
    "LeaderOperations",
    "ListLastLetters",
    "ReadResults",
    "RescheduleEvents",
    "Tallies",
    "Tally",
    "TallyTasks",
]


class LeaderOperations(BaseSession):
    """The `Session` method for all `LEADER_REQUESTS`."""

    async def on_leader[R: m.Message](self, request: Routable[R]) -> R:
        """Validate, authorize and run a request. If another node leads, see `forwards`."""
        message = cast("m.Call[Any]", request)
        if hasattr(message, "user"):  # A client cannot choose on whose behalf it stops a job.
            message = replace(message, user=self.principal.name[:MAX_LABEL_CHARS])
        return cast("R", await LEADER_REQUESTS[type(message)].send(self, message))
