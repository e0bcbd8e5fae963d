"""Assembles the background task that maintains a replica's files, on a leader or a follower."""

from collections.abc import Awaitable, Callable

import trio

from chronosdb.node.partition.context import PartitionContext
from chronosdb.node.partition.erasing.copies import CopyRemover
from chronosdb.node.partition.erasing.remover import Remover
from chronosdb.node.partition.index.indexer import Indexer
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.partition.reading.key_search import KeyIndexer
from chronosdb.node.partition.reading.resources import ReadResources
from chronosdb.node.partition.views.hidden import SPLIT_OPENING_S
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.node.partition.writing.commit_loop import CommitLoop
from chronosdb.node.partition.writing.committer import CommitOptions
from chronosdb.node.runtime.concurrency.locks import LogLock
from chronosdb.node.runtime.environment import Environment


def maintenance(
    env: Environment,
    state: PartitionState,
    reads: ReadResources,
    options: CommitOptions,
    loop: CommitLoop,
    *,
    lock: LogLock,
    save: Callable[[], Awaitable[None]],
    identity: PartitionId,
    context: Callable[[], PartitionContext],
) -> Indexer:
    """Create a replica's indexer, which also indexes keys and removes erased bytes and copies.

    `lock` guards changes to the replica's log, and `save` writes a checkpoint.
    """
    name = f"{identity.topic}/{identity.partition}"
    shared = reads.indexers
    rewriting = trio.Lock()
    delay_ms = options.erasure_delay_ms
    remover = Remover(
        env,
        state,
        loop=loop,
        lock=lock,
        rewriting=rewriting,
        save=save,
        delay_ms=delay_ms,
        name=name,
    )
    copies = CopyRemover(
        env,
        state,
        identity,
        ancestry=lambda: context().ancestry,
        shared=shared,
        lock=lock,
        rewriting=rewriting,
        save=save,
    )
    chores = KeyIndexer(env, state, name), remover
    ancestry = context().ancestry
    is_hiding = ancestry.splits and state.hidden.partitions != ancestry.partitions
    return Indexer(
        env,
        state.index,
        shared,
        name,
        chores,
        times=state.times,
        long_chore=copies,
        delay_s=SPLIT_OPENING_S if is_hiding or state.hidden.is_new else 0,
    )
