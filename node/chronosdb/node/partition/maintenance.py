"""Assembles the background task that maintains a replica's files, on a leader or a follower."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from chronosdb.node.partition.erasing.remover import Remover
from chronosdb.node.partition.index.indexer import Indexer
from chronosdb.node.partition.reading.key_search import KeyIndexer
from chronosdb.node.partition.reading.resources import ReadResources
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.node.partition.writing.commit_loop import CommitLoop
from chronosdb.node.partition.writing.committer import CommitOptions
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.runtime.locks import LogLock


def maintenance(
    env: Environment,
    state: PartitionState,
    reads: ReadResources,
    options: CommitOptions,
    loop: CommitLoop,
    *,
    lock: LogLock,
    save: Callable[[], Awaitable[None]],
    name: str,
) -> Indexer:
    """Create a replica's indexer, which also indexes keys and removes erased bytes.

    `lock` guards changes to the replica's log, and `save` writes a checkpoint.
    """
    delay_ms = options.erasure_delay_ms
    remover = Remover(env, state, loop=loop, lock=lock, save=save, delay_ms=delay_ms, name=name)
    chores = KeyIndexer(env.threads, state, name), remover
    return Indexer(env.threads, state.index, reads.indexers, name, chores, times=state.times)
