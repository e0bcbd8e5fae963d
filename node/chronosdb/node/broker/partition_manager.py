"""The interface between the broker and the component that hosts this node's partitions."""

from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Protocol

import trio

from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.replication.follower_reads import FollowerReads
from chronosdb.node.replication.leader import no_hook
from chronosdb.raft import TopicInfo
from chronosdb.wal import Log
from chronosdb.wire.errors import ChronosError


async def _nothing(_identity: PartitionId) -> None:
    pass


@dataclass(slots=True)
class PartitionHooks:
    """Callbacks for partition lifecycle events. Set them before `PartitionManager.run`."""

    #: Awaited before a replica's log is opened, which a split may still be copying.
    before_open: Callable[[PartitionId], Awaitable[None]] = _nothing
    #: A partition was opened here; it commits nothing before this returns.
    on_opened: Callable[[Partition], Awaitable[None]] = no_hook
    #: This node became the partition's leader.
    on_led: Callable[[Partition], None] = lambda _partition: None
    #: This node stopped leading the partition; its files may no longer be available.
    on_deposed: Callable[[Partition], None] = lambda _partition: None
    #: The partition leaders of these topics, or their addresses, have changed.
    on_leaders_changed: Callable[[frozenset[str]], None] = lambda _topics: None


class PartitionManager(Protocol):
    """The partitions hosted on this node."""

    hooks: PartitionHooks

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        """Host partitions until stopped; signal startup once all but the `deferred` are open."""
        ...

    def stop(self) -> None:
        """Begin a graceful stop. Each partition first finishes the requests that it has queued."""
        ...

    def leading(self, info: TopicInfo, index: int) -> Partition | None:
        """Return the partition if this node leads it and it is serving."""
        ...

    def accepting(self, _info: TopicInfo, _index: int, /) -> Partition | None:
        """Return a partition that takes publishes here, even if it serves nothing else yet."""
        return None

    def following(self, info: TopicInfo, index: int, /) -> FollowerReads | None:
        """Return read access to the partition if this node is one of its followers."""
        ...

    def is_removing(self, info: TopicInfo, index: int, /) -> bool:
        """Tell whether this node's files may still hold a replica that has moved away."""
        ...

    def committed(self, info: TopicInfo, index: int, /) -> tuple[Log, int] | None:
        """Return this node's log of a partition and the end of its committed records, if it is open."""
        ...

    def followers(self, info: TopicInfo, index: int, /) -> list[str]:
        """Return the client addresses of the partition's in-sync followers, in random order."""
        ...

    def not_leader_error(self, info: TopicInfo, index: int) -> ChronosError:
        """Return the error for a request to a partition that this node does not lead."""
        ...

    def open_partitions(self) -> list[Partition]:
        """Return the partitions that this node leads, in order of topic creation."""
        ...

    def leaders(self, info: TopicInfo) -> list[str]:
        """Return the client address of each partition's leader.

        In a cluster, an empty address means no leader. On a standalone node, it means this node.
        """
        ...

    def addresses(self) -> list[str]:
        """Return the client addresses of all cluster nodes; empty on a standalone node."""
        ...

    def unopened(self, info: TopicInfo, index: int | None = None, /) -> Sequence[int]:
        """Return the topic's partitions that are not open yet. `index` limits the check to one."""
        ...

    def deferred(self) -> Collection[tuple[int, int]]:
        """Return the topic id and index of each stored partition that the start has yet to open."""
        ...

    async def wait_for_deferred(self) -> None:
        """Wait until no partition is `deferred`. Raises Overloaded if the node stops first."""
        ...

    async def ensure_open(self, info: TopicInfo, indices: Sequence[int]) -> None:
        """Open the partitions numbered `indices`, and wait until they accept requests.

        Raises:
            Overloaded: the node is starting or stopping.
        """
        ...

    async def created(self, info: TopicInfo) -> None:
        """Handle the creation of a topic by waiting until all its partitions are usable.

        Raises:
            Overloaded: the wait timed out.
        """
        ...

    async def split(self, info: TopicInfo) -> None:
        """Handle a completed split: reopen the topic's partitions, unless elections do that."""
        ...

    async def deleted(self, info: TopicInfo) -> None:
        """Wait until a deleted topic's partitions are removed from this node.

        Cancelling the wait does not stop the removal.
        """
        ...
