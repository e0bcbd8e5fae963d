"""The deployments in which the nodes are restarted."""

from typing import Final, NamedTuple


class Cell(NamedTuple):
    """A deployment. The command has an option for each field."""

    nodes: int = 3
    workers: int = 1
    #: The Python worker's partitions, and the number of topics that share them equally.
    partitions: int = 12
    topics: int = 1
    #: What each fsync takes, once the topics exist.
    fsync_ms: int = 0
    #: Whether the disk is fast during a stop, so that the node saves all that it wants to.
    fast_stop: bool = False
    tls: bool = False
    #: Whether the client libraries know only HAProxy's address. Plain HTTP always takes all routes.
    balanced: bool = False
    #: The publishes per second that go round the Python worker's partitions.
    rate: int = 50

    @property
    def python_topics(self) -> list[str]:
        return [f"python-{number}" for number in range(self.topics)]

    @property
    def partitions_per_topic(self) -> int:
        return self.partitions // self.topics


CELLS: Final = {
    "cluster": Cell(),
    "standalone": Cell(nodes=1),
    "cluster-tls": Cell(tls=True, balanced=True),
    "standalone-workers": Cell(nodes=1, workers=2, tls=True, balanced=True),
    "cluster-workers": Cell(workers=2),
    "cluster-slow-disk": Cell(partitions=60, topics=10, fsync_ms=20, balanced=True),
    "standalone-slow-disk": Cell(nodes=1, partitions=240, topics=120, fsync_ms=60, balanced=True),
    "standalone-slow-start": Cell(nodes=1, partitions=240, topics=120, fsync_ms=60, fast_stop=True),
    "cluster-large": Cell(partitions=1000, rate=200),
}
#: The cells for a small or busy machine. A standalone node must be back within its callers' timeouts.
LIGHT: Final = ("cluster", "cluster-tls")
