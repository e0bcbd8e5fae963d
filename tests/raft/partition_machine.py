"""The state machine, with short ways to place and lead partitions."""

from dataclasses import replace

from chronosdb.raft import AlterPartitions, CreateTopic, PartitionChange, RegisterNode, Result
from tests.raft.machine import Machine


class Cluster(Machine):
    """Three nodes, and a topic "t" of two partitions on all of them."""

    def __init__(self) -> None:
        super().__init__()
        for node in ("n1", "n2", "n3"):
            self.do(RegisterNode(node, "h:1", 1))
        self.do(CreateTopic("t", 2, {"replication": 3}))

    def current(self, partition: int = 0) -> PartitionChange:
        t = self.state.view.topics["t"]
        p = partition
        return PartitionChange("t", p, t.versions[p], t.leaders[p], t.replicas[p], t.isrs[p])

    def alter(self, **change: object) -> Result:
        return self.do(AlterPartitions((replace(self.current(), **change),)))
