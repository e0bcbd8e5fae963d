"""The supervisor's requests to the cluster, when its workers or their addresses change."""

import logging
import math
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from typing import Final, TypeAlias

import trio

from chronosdb.client import ChronosError, Client, Conflict, NotFound
from chronosdb.node.configuration.config import Config
from chronosdb.node.configuration.worker_addresses import member_names, peer_address, worker_name
from chronosdb.node.datadir.worker_identity import WorkersIdentity
from chronosdb.raft import NodeState
from chronosdb.wire import messages as m

logger = logging.getLogger(__name__)

#: Waits until worker 1 has served, and connects to it.
Connect: TypeAlias = Callable[[], AbstractAsyncContextManager[Client]]

_POLL_S: Final = 0.5
#: A status request reaches every node, and these waits can last for days.
_SLOW_POLL_S: Final = 2.0
_LEAVING: Final = {NodeState.DRAINING.value, NodeState.LOST.value}


class Membership:
    """Adds, drains and removes workers. Each method repeats its requests until they succeed."""

    def __init__(self, config: Config, identity: WorkersIdentity, connect: Connect) -> None:
        self._config = config
        self._identity = identity
        self._connect = connect
        self._checking = trio.Lock()
        #: Why no worker may be added, and until when that answer is reused.
        self._reason = ""
        self._blocked_until_s = -math.inf

    async def wait_until_may_grow(
        self, on_wait: Callable[[str], Awaitable[None]] | None = None
    ) -> None:
        """Wait until the machine may add a worker. Meanwhile, tell `on_wait` what must happen."""
        while self._identity.machine and await self._must_wait():
            if on_wait is not None:
                await on_wait(self._reason)
            await trio.sleep(_SLOW_POLL_S)

    async def _must_wait(self) -> bool:
        """Ask whether anything is in the way of a new worker. All that wait share one request."""
        async with self._checking:
            if trio.current_time() < self._blocked_until_s:
                return True
            reason = await self._ask("check", self._obstacle)
            if reason:
                self._blocked_until_s = trio.current_time() + _SLOW_POLL_S
            if reason not in {"", self._reason}:
                logger.warning("further workers will start when %s", reason)
            self._reason = reason
            return bool(reason)

    async def admit(self, number: int) -> str:
        """Add a worker that has no data, and return its name. A repeat returns the same name."""
        return await self._ask(f"add worker {number}", partial(self._admit, number))

    async def name_of(self, number: int) -> str | None:
        """Return the name under which a worker was admitted, or None if it is no member."""
        nodes = (await self._ask("check", lambda db: db.cluster.status())).nodes
        machine = self._identity.machine
        names = {worker_name(number), *member_names(machine, number)}
        own = (one for one in nodes if one.name in names)
        return next((one.name for one in own if one.peer_address == self._address(number)), None)

    async def update_address(self, number: int, name: str) -> None:
        """Tell the cluster a worker's present peer address."""
        await self._ask(f"update the address of {name}", lambda db: self._add(db, number, name))

    async def spread(self, returning: Iterable[str]) -> None:
        """Return drained workers to service, and move partitions to the new workers.

        A cluster's machine first waits until every node is up. A rebalance would otherwise move
        the replicas off a machine that is only restarting.
        """
        for name in returning:
            await self._ask(f"put {name} into service", partial(_undrain, name))
        while self._identity.machine and not await self._ask("check", _is_complete):  # noqa: ASYNC110
            await trio.sleep(_SLOW_POLL_S)
        moved = await self._ask("rebalance", lambda db: db.cluster.rebalance())
        logger.info("reassigning %d partitions to the new workers", moved)

    async def drain(self, name: str) -> None:
        """Move all replicas off a worker, and wait until it has none."""
        await self._until_done(f"drain {name}", lambda db: db.cluster.drain(name))

    async def remove(self, name: str) -> None:
        """Take a drained worker's vote, and remove it from the cluster."""
        await self._until_done(f"remove {name}", lambda db: db.cluster.remove(name))

    async def wait_until_removed(self, name: str, on_wait: Callable[[], None]) -> None:
        """Wait until the metadata confirms that a worker is no member, so that its files may go."""
        is_logged = False
        while not await self._ask("check", partial(_is_removed, name)):
            if not is_logged:
                logger.error(
                    "the cluster refuses worker %s; to replace it with an empty one, run"
                    " `chronos cluster remove %s --force`",
                    name,
                    name,
                )
            is_logged = True
            on_wait()
            await trio.sleep(_SLOW_POLL_S)

    async def _obstacle(self, db: Client) -> str:
        """Return what must happen before this machine adds a worker, or "" if nothing must."""
        nodes = (await db.cluster.status()).nodes
        first = self._identity.first_name
        if any(node.name == first and node.state in _LEAVING for node in nodes):
            return "this machine is no longer drained"
        return ""

    async def _admit(self, number: int, db: Client) -> str:
        if not self._identity.machine:
            await self._add(db, number, worker_name(number))
            return worker_name(number)
        nodes = {node.name: node for node in (await db.cluster.status()).nodes}
        address = self._address(number)
        holder = next((one.name for one in nodes.values() if one.peer_address == address), None)
        if holder == worker_name(number):  # It was added while the machine was standalone.
            return holder
        for name in member_names(self._identity.machine, number):
            is_foreign = name in nodes and nodes[name].machine != self._identity.machine
            if holder == name or (holder is None and not is_foreign):
                with suppress(Conflict):  # The name belongs to a worker that was removed.
                    await self._add(db, number, name)
                    return name
        raise Conflict(
            f"peer address {address} is used by node {holder}"
            if holder
            else "the cluster has no unused name for it"
        )

    async def _add(self, db: Client, number: int, name: str) -> None:
        machine = self._identity.machine
        # The machine's rack may have been given only to `chronos cluster add`.
        racks = {node.name: node.rack for node in (await db.cluster.status()).nodes}
        rack = self._config.rack or racks.get(self._identity.first_name, "")
        await db.cluster.add(name, self._address(number), rack=rack, machine=machine)

    def _address(self, number: int) -> str:
        return str(peer_address(self._config.peer_advertise or self._config.peer_listen, number))

    async def _until_done(self, action: str, step: Callable[[Client], Awaitable[int]]) -> None:
        async def repeat(db: Client) -> None:
            with suppress(NotFound):  # It was removed, or never added.
                while await step(db):  # noqa: ASYNC110 - the cluster has no event to wait for
                    await trio.sleep(_POLL_S)

        await self._ask(action, repeat)

    async def _ask[T](self, action: str, requests: Callable[[Client], Awaitable[T]]) -> T:
        logged = ""
        while True:
            try:
                async with self._connect() as db:
                    return await requests(db)
            except ChronosError as error:
                if error.message != logged:
                    logger.warning("the supervisor cannot %s, and will retry: %s", action, error)
                logged = error.message
            await trio.sleep(_POLL_S)


async def _undrain(name: str, db: Client) -> None:
    with suppress(NotFound):
        await db.cluster.drain(name, undo=True)


def _is_up(node: m.NodeState) -> bool:
    return node.state == NodeState.ALIVE.value or node.state in _LEAVING


async def _is_complete(db: Client) -> bool:
    return all(map(_is_up, (await db.cluster.status()).nodes))


async def _is_removed(name: str, db: Client) -> bool:
    if any(node.name == name for node in (await db.cluster.status()).nodes):
        return False
    try:
        # Unlike the status, which may be stale, this request reads the latest metadata.
        await db.cluster.drain(name, undo=True)
    except NotFound:
        return True
    return False
