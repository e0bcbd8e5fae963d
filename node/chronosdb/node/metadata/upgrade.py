"""Raises the cluster's feature level once every node supports it.

Finalizing has two phases. First every node *pins* the level: it marks its data directory, so that an older
version refuses to open it, and stops accepting older peers. Only then is the level committed to the
metadata. A node therefore cannot be rolled back between the check and the commit. If finalizing is
interrupted between the phases, any node that has pinned the level resumes it.
"""

import logging
from collections.abc import Iterable
from typing import Final

import trio

from chronosdb.node.configuration.config import Config
from chronosdb.node.datadir.identity import pin_level, read_identity
from chronosdb.node.datadir.instance import new_instance
from chronosdb.node.metadata.metadata import Cluster, Metadata
from chronosdb.node.peers.rpc import RpcFailed
from chronosdb.node.runtime.environment import Environment
from chronosdb.raft import FORKED_MS_SETTING, LEVEL_SETTING, OLDEST_LEVEL, PutClusterSettings
from chronosdb.wal import DataDir, DiskFull
from chronosdb.wire.errors import ChronosError, Conflict, Overloaded, Timeout
from chronosdb.wire.messages import NodeLevel, UpgradeStatus

logger = logging.getLogger(__name__)

_CHECK_INTERVAL_S: Final = 5.0
_PIN_TIMEOUT_S: Final = 3.0
_PIN_METHOD: Final = "pin_level"


class Finalizer:
    """Finalizes a rolling upgrade by raising the feature level, which enables new data formats."""

    def __init__(
        self, env: Environment, config: Config, metadata: Metadata, cluster: Cluster | None = None
    ) -> None:
        self._env = env
        self._data_dir = DataDir(config.data_dir)
        self._metadata = metadata
        self._cluster = cluster
        #: 0: only an operator finalizes.
        self._delay_ms = config.finalize_upgrade_after_ms
        self._supported = env.supported_level
        identity = read_identity(env, self._data_dir)
        assert identity is not None
        self._identity = identity
        self._pinning = trio.Lock()
        #: Since when every node has supported the new level, by the monotonic clock.
        self._upgraded_since_s: float | None = None
        if cluster is not None:
            cluster.peers.require_level(max(OLDEST_LEVEL, identity.pinned_level))
            cluster.calls.serve(_PIN_METHOD, self._serve_pin)

    @property
    def level(self) -> int:
        """The cluster's feature level, which determines the data formats that nodes may write."""
        return self._metadata.view.feature_level

    @property
    def pinned_level(self) -> int:
        """The feature level that a version must support to open this node's data directory."""
        return self._identity.pinned_level

    @property
    def is_new(self) -> bool:
        """Whether no node has served yet, since the cluster was founded or restored."""
        return not any(node.incarnation for node in self._metadata.view.nodes.values())

    def status(self) -> UpgradeStatus:
        """Describe the progress of the upgrade."""
        return UpgradeStatus(
            self.level, self._supported, self._nodes(), self._blockers(), self._delay_ms
        )

    async def finalize_at_start(self, *, single_program: bool) -> None:
        """Raise the feature level during startup, if there is no rolling upgrade to wait for.

        That is the case in a new cluster, and if all nodes restart together (`single_program`): a
        standalone node, or the worker processes of one machine. A cluster that has no instance id
        gets one.

        Raises:
            ChronosError: the metadata did not commit the level.
        """
        wanted = self.is_new or (single_program and self._delay_ms > 0)
        mixed = any(node.level not in {None, self._supported} for node in self._nodes())
        if wanted and not mixed and self.level < self._supported:
            try:
                await self.pin(self._supported)
            except Overloaded as error:
                logger.warning("the upgrade is not finalized: %s", error)
            else:
                await self._commit(self._supported)
        if self.level >= OLDEST_LEVEL and not self._metadata.view.instance:
            await self._commit(self.level)

    async def finalize(self) -> None:
        """Raise the feature level to the highest that this node supports. Idempotent.

        Raises:
            Conflict: a node is older or unreachable; nothing was changed.
            ChronosError: a node or the metadata failed midway; finalizing resumes by itself.
        """
        if not self._blockers():
            await self._metadata.read()  # This node may not know of the newest member yet.
        if self.level >= self._supported:
            return
        if blockers := self._blockers():
            raise Conflict(f"cannot finalize the upgrade: {'; '.join(blockers)}")
        others = [node.name for node in self._nodes() if node.name != self._identity.node_id]
        await self.raise_level(self._supported, peers=others)
        await self._metadata.propagate()

    async def raise_level(self, level: int, *, peers: Iterable[str]) -> None:
        """Pin a level on this node and its `peers`, and then commit it. Raises ChronosError."""
        await self.pin(level)
        for peer in peers:
            await self._pin_peer(peer, level)
        await self._commit(level)

    async def run(self) -> None:
        """Finalize a rolling upgrade in the background, once that is allowed.

        Also record the cluster's feature level (data format version) in the data directory.
        """
        while True:
            changed = self._metadata.changed
            try:
                await self.pin(self.level)
                if self.level >= self._supported:
                    return
                self._note_upgrades()
                if self._is_due() and not self._blockers():
                    await self.finalize()
            except ChronosError as error:
                logger.warning("finalizing the upgrade failed and will be retried: %s", error)
                await trio.sleep(_CHECK_INTERVAL_S)
            with trio.move_on_after(_CHECK_INTERVAL_S):
                await changed.wait()

    def _nodes(self) -> list[NodeLevel]:
        """List all members, including this node, by name."""
        nodes = [NodeLevel(self._identity.node_id, self._supported, connected=True)]
        if self._cluster is not None:
            peers = self._cluster.peers
            nodes += [NodeLevel(n, level, peers.is_up(n)) for n, level in peers.levels().items()]
        return sorted(nodes, key=lambda node: node.name)

    def _blockers(self) -> list[str]:
        """List the reasons why the upgrade cannot be finalized now."""
        if self.level >= self._supported:
            return []
        return [
            f"node {node.name} runs an older version: upgrade it"
            if node.connected
            else f"node {node.name} is unreachable: start it, or remove it from the cluster"
            for node in self._nodes()
            if not (node.connected and self._is_upgraded(node))
        ]

    def _is_upgraded(self, node: NodeLevel) -> bool:
        return node.level is not None and node.level >= self._supported

    def _note_upgrades(self) -> None:
        """Keep track of the time since which all nodes have been upgraded."""
        if not all(map(self._is_upgraded, self._nodes())):
            self._upgraded_since_s = None
        elif self._upgraded_since_s is None:
            self._upgraded_since_s = trio.current_time()

    def _is_due(self) -> bool:
        if self._upgraded_since_s is None:
            return False
        now_s = trio.current_time()
        interrupted = self._identity.pinned_level >= self._supported
        waited = 0 < self._delay_ms <= (now_s - self._upgraded_since_s) * 1000
        return interrupted or (waited and self._metadata.is_leader)

    async def _commit(self, level: int) -> None:
        view = self._metadata.view
        settings = {**view.settings, LEVEL_SETTING: int(level)}
        if not view.instance:
            # An old backup carries no mark, but only a restored cluster begins with topics.
            is_forked = view.is_forked or (self.is_new and bool(view.topics))
            settings |= new_instance(self._env.random, is_forked=is_forked)
            if is_forked:
                settings[FORKED_MS_SETTING] = self._env.clock.now_ms()
        await self._metadata.submit(PutClusterSettings(settings))
        logger.info("the feature level is now %d", self.level)

    async def pin(self, level: int) -> None:
        """Record a level in the data directory, unless it has a higher one. Raises Overloaded."""
        async with self._pinning:
            if level > self._identity.pinned_level:
                await self._write_pin(level)

    async def _write_pin(self, level: int) -> None:
        if self._cluster is not None and level <= self.level:
            self._cluster.peers.require_level(level)  # Even if the disk is full.
        try:
            self._identity = await self._env.threads.run(
                pin_level, self._env, self._data_dir, self._identity, level
            )
        except DiskFull:
            raise Overloaded(
                f"node {self._identity.node_id} has no disk space to record the new feature level:"
                " free some space on it"
            ) from None
        if self._cluster is not None:
            self._cluster.peers.require_level(level)

    async def _pin_peer(self, node: str, level: int) -> None:
        assert self._cluster is not None
        try:
            with trio.fail_after(_PIN_TIMEOUT_S):
                error = await self._cluster.calls.request(node, _PIN_METHOD, bytes([level]))
        except RpcFailed, trio.TooSlowError:
            raise Timeout(f"node {node} did not confirm the new feature level; try again") from None
        if error:
            raise Overloaded(error.decode(errors="replace"))

    async def _serve_pin(self, _peer: str, body: bytes) -> bytes:
        """Handle a peer's request to record a new feature level in this node's data directory.

        Return empty bytes on success, or else an error message.
        """
        await trio.lowlevel.checkpoint()
        if len(body) != 1 or body[0] > self._supported:
            return f"node {self._identity.node_id} supports only level {self._supported}".encode()
        try:
            await self.pin(body[0])
        except Overloaded as error:
            return error.message.encode()
        return b""
