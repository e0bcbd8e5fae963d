"""What the broker wants of whoever holds this node's partitions, and what it is told by it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

import trio

from chronosdb.node.partition.partition import Partition
from chronosdb.node.replication.leader import no_hook
from chronosdb.raft import TopicInfo
from chronosdb.wire.errors import ChronosError


@dataclass(slots=True)
class PartitionHooks:
    """Who is told of what happens to partitions. Set before `PartitionManager.run`."""

    #: A partition was opened here; it commits nothing before this returns.
    on_opened: Callable[[Partition], Awaitable[None]] = no_hook
    #: A partition is led here from now on.
    on_led: Callable[[Partition], None] = lambda _partition: None
    #: A partition is not led here any more; its files may be another node's concern now.
    on_deposed: Callable[[Partition], None] = lambda _partition: None
    #: Of these topics partitions are led by others than before, or can be reached elsewhere.
    on_leaders_changed: Callable[[frozenset[str]], None] = lambda _topics: None


class PartitionManager(Protocol):
    """The partitions that this node holds."""

    hooks: PartitionHooks

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        """Hold them until `stop`; started when what this node has is open."""
        ...

    def stop(self) -> None:
        """Let every partition finish what is queued; `run` returns when all have."""
        ...

    def leading(self, info: TopicInfo, index: int) -> Partition | None:
        """The partition, if it is led here and serves."""
        ...

    def not_leader_error(self, info: TopicInfo, index: int) -> ChronosError:
        """What to tell who asks for a partition that is not led here."""
        ...

    def open_partitions(self) -> list[Partition]:
        """Those that are led here, by topic in the order in which topics were made."""
        ...

    def leaders(self, info: TopicInfo) -> list[str]:
        """Where clients reach the leader of each partition.

        Empty: of a node alone, here; in a cluster, nobody leads it.
        """
        ...

    def addresses(self) -> list[str]:
        """Where clients reach the nodes of the cluster; nothing if there is only this one."""
        ...

    def unopened(self, info: TopicInfo, index: int | None = None, /) -> Sequence[int]:
        """Those of a topic's partitions, or of this one, that are to be opened with their first use."""
        ...

    async def ensure_open(self, info: TopicInfo, indices: Sequence[int]) -> None:
        """Open partitions that are `unopened`; return when they serve.

        Raises:
            Overloaded: the node is starting or stopping.
        """
        ...

    async def created(self, info: TopicInfo) -> None:
        """A topic was made: return when all its partitions can be used.

        Raises:
            Overloaded: that takes too long.
        """
        ...

    async def deleted(self, info: TopicInfo) -> None:
        """A topic was deleted: return when nothing of it is left here."""
        ...
