"""The state machine alone, without a replica."""

import msgpack

from chronosdb.raft import Command, Request, Result
from chronosdb.raft.machine.state import ClusterState


class Machine:
    """A ClusterState that numbers requests and log entries automatically."""

    def __init__(self) -> None:
        self.state = ClusterState()
        self.index = 0

    def do(self, command: Command, *, ts_ms: int = 1_000) -> Result:
        self.index += 1
        return self.state.apply(Request("c", self.index, ts_ms, command), self.index)


def copied(state: ClusterState) -> ClusterState:
    copy = ClusterState()
    copy.restore(msgpack.unpackb(msgpack.packb(state.to_plain())))
    return copy
