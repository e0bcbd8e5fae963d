"""Brings a store from before the previous release to the oldest level at which partitions open.

The logs and metadata of every release are read as they are, and old views are rebuilt from the logs.
So a migration changes only the feature level. It runs after Raft has started, and before all else:

1. It refuses to go on while a node of an older version runs, which could not read what this
   version writes. The node's former version still opens its data directory then.
2. Every connected node pins the level, so that its former version refuses its data directory.
3. The level is committed.

Each step can be repeated, so a start that was killed resumes. A majority of the voters is enough,
because the former version can then neither join nor form one. So a node that is gone for good can
be removed afterwards, and one that starts late pins the level once it has caught up.
"""

import logging
from contextlib import suppress
from typing import Final

import trio

from chronosdb.node.configuration.settings import ConfigError
from chronosdb.node.datadir.identity import read_identity
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.metadata.upgrade import Finalizer
from chronosdb.node.peers.peers import Peers
from chronosdb.node.runtime.environment import Environment
from chronosdb.raft import OLDEST_LEVEL, StorageCorruptError
from chronosdb.raft.offline import read_view
from chronosdb.wal.layout import DataDir, join
from chronosdb.wire.errors import ChronosError, Timeout

logger = logging.getLogger(__name__)

_POLL_S: Final = 0.05
_RETRY_S: Final = 0.5


def unmarked_starts(env: Environment, data_dir: DataDir) -> int:
    """Return how often a node has started, if its version may have kept no watermarks; or else 0.

    Only directory format 1 can lack them. The answer must be stored before the pin replaces it.
    """
    identity = read_identity(env, data_dir)
    assert identity is not None
    if identity.pinned_level == 0 and env.disk.exists(join(data_dir.raft, "journal")):
        with suppress(StorageCorruptError):  # Opening the metadata reports that, with a remedy.
            if node := read_view(env.disk, data_dir.raft).nodes.get(identity.node_id):
                return node.incarnation
    return 0


async def migrate_standalone(finalizer: Finalizer) -> None:
    """Raise a standalone node's level as far as its settings allow, and at least to the oldest.

    Raises:
        ConfigError: the disk has no space for that.
    """
    if finalizer.level < OLDEST_LEVEL and not finalizer.is_new:
        _announce(finalizer)
    try:
        await finalizer.finalize_at_start(single_program=True)
        if finalizer.level < OLDEST_LEVEL:
            await finalizer.raise_level(OLDEST_LEVEL, peers=())
    except ChronosError as error:
        raise ConfigError([f"cannot upgrade the data directory: {error.message}"]) from None


def _announce(finalizer: Finalizer) -> None:
    logger.warning(
        "migrating this store from feature level %d; versions before 0.12.0 will no longer open it",
        finalizer.level,
    )


class ClusterMigration:
    """Holds up a node's start until its cluster and its directory have the oldest level or more."""

    def __init__(self, metadata: Metadata, finalizer: Finalizer, peers: Peers) -> None:
        self._metadata = metadata
        self._finalizer = finalizer
        self._peers = peers

    async def refuse_old_cluster(self) -> None:
        """Raise ConfigError if Raft cannot start, because a peer is too old even to connect."""
        while self._finalizer.pinned_level < OLDEST_LEVEL:
            self._refuse_peers_below(OLDEST_LEVEL)
            await trio.sleep(_POLL_S)

    async def run(self, *, single_program: bool) -> None:
        """Return when partitions may open. Call this once Raft has started.

        Raises:
            ConfigError: this is a rolling upgrade.
        """
        finalizer = self._finalizer
        logged = ""
        while min(finalizer.level, finalizer.pinned_level) < OLDEST_LEVEL:
            try:
                await self._attempt(single_program=single_program)
            except ChronosError as error:
                if error.message != logged:
                    logger.warning("cannot raise the feature level yet, will retry: %s", error)
                logged = error.message
                await trio.sleep(_RETRY_S)

    async def _attempt(self, *, single_program: bool) -> None:
        finalizer = self._finalizer
        await self._metadata.read()
        if finalizer.level < OLDEST_LEVEL and not finalizer.is_new:
            await self._wait_for_first_dials()
            self._refuse_peers_below(finalizer.status().supported_level)
            _announce(finalizer)
        await finalizer.finalize_at_start(single_program=single_program)
        if finalizer.level < OLDEST_LEVEL:
            await finalizer.raise_level(OLDEST_LEVEL, peers=self._connected_majority())
        await finalizer.pin(finalizer.level)

    async def _wait_for_first_dials(self) -> None:
        """Wait until every peer has told its level, or has failed to answer."""
        peers = self._peers
        while any(  # noqa: ASYNC110 - a link has no event for a failed dial
            level is None and peers.is_untried(name) for name, level in peers.levels().items()
        ):
            await trio.sleep(_POLL_S)

    def _connected_majority(self) -> list[str]:
        """Return the connected peers. Raise Timeout unless this node has a majority with them."""
        members = self._peers.levels()
        absent = {name for name in members if not self._peers.is_up(name)}
        voters = self._metadata.voters
        if 2 * len(absent.intersection(voters)) >= len(voters):
            raise Timeout(f"no connection to {', '.join(sorted(absent))}")
        return sorted(members.keys() - absent)

    def _refuse_peers_below(self, level: int) -> None:
        levels = self._peers.levels().items()
        older = sorted(name for name, one in levels if one is not None and one < level)
        if not older:
            return
        problem = (
            f"a rolling upgrade needs a cluster at feature level {OLDEST_LEVEL}. This one is below"
            f" that, and an older version runs on {', '.join(older)}. Stop every node, install this"
            " version on all of them, and start them again"
        )
        if self._finalizer.pinned_level < OLDEST_LEVEL:
            problem += (
                ". Or keep serving: upgrade the nodes in turn to 0.12.0, this one too, run"
                " `chronos cluster upgrade finalize`, and then upgrade to this version"
            )
        raise ConfigError([problem])
