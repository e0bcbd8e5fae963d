"""Submits the controller's metadata commands in batches, with a timeout."""

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import trio

from chronosdb.node.metadata.metadata import Metadata
from chronosdb.raft import (
    AlterPartitions,
    Command,
    Move,
    PartitionChange,
    PlanMoves,
    Request,
    TopicInfo,
    encode,
)
from chronosdb.raft.limits import (
    CLIENT_ID_CHARS_MAX,
    COMMAND_BYTES_MAX,
    INTEGER_MAX,
    PARTITION_CHANGES_MAX,
)
from chronosdb.wire.errors import ChronosError

logger = logging.getLogger(__name__)

#: A Raft leader that cannot commit is soon replaced, and its successor decides again.
_TIMEOUT_S: Final = 2.0
#: One stale change fails its whole batch, so the others are retried without it.
_ATTEMPTS: Final = 2


async def alter(metadata: Metadata, changes: Sequence[PartitionChange]) -> None:
    """Submit changes of partition leaders and replicas to Raft, skipping outdated changes."""
    for _ in range(_ATTEMPTS):
        fresh = [one for one in changes if _fits(metadata.view.topics.get(one.topic), one)]
        await submit_all(metadata, in_batches(AlterPartitions, fresh))


def _fits(topic: TopicInfo | None, change: PartitionChange) -> bool:
    """Return whether a change still applies: its partition exists and has not changed since."""
    p = change.partition
    return topic is not None and p < topic.partitions and topic.versions[p] == change.version


async def plan(metadata: Metadata, moves: Sequence[Move]) -> None:
    """Record planned replica moves in the metadata, several moves per command."""
    await submit_all(metadata, in_batches(PlanMoves, moves))


async def submit_all(metadata: Metadata, commands: Sequence[Command]) -> None:
    """Submit independent metadata commands to Raft concurrently."""
    async with trio.open_nursery() as nursery:
        for command in commands:
            nursery.start_soon(partial(_submit, metadata, command))


async def _submit(metadata: Metadata, command: Command) -> None:
    """Submit a metadata command only if this node is the Raft leader, and log any failure.

    The command is never forwarded to another Raft leader. A deposed controller may wrongly believe
    that healthy nodes are down, so its commands must not take effect.
    """
    with trio.move_on_after(_TIMEOUT_S):
        try:
            await metadata.submit(command, as_leader=True)
        except ChronosError as error:
            logger.info("controller command %s failed: %s", type(command).__name__, error)


def in_batches[T](make: Callable[[tuple[T, ...]], Command], items: Sequence[T]) -> list[Command]:
    """Split items into commands that fit the metadata's count and size limits."""
    size = PARTITION_CHANGES_MAX
    while True:
        starts = range(0, len(items), size)
        commands = [make(tuple(items[start : start + size])) for start in starts]
        if size == 1 or all(map(_is_small, commands)):
            return commands
        size //= 2


def _is_small(command: Command) -> bool:
    """Return whether a metadata command is small enough to submit to Raft.

    The check assumes the largest possible request header.
    """
    longest = Request("-" * CLIENT_ID_CHARS_MAX, INTEGER_MAX, INTEGER_MAX, command)
    return len(encode(longest)) <= COMMAND_BYTES_MAX
