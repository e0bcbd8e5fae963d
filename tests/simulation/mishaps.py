"""A run of wrong clocks, missing volumes and restores, one after another under connected clients.

The history checker assumes one history, and clocks that are nearly right. A `Ledger` judges instead.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final, final

import trio

from chronosdb.client import Client
from chronosdb.node.configuration.config import ConfigError
from chronosdb.node.peers.peers import RemovedFromCluster
from chronosdb.testing.random_source import Random
from tests.node.backup.support import Vault
from tests.simulation.computer import Computer
from tests.simulation.ledger import Ledger
from tests.simulation.swarm import Swarm
from tests.simulation.world import World

_STEPS_S: Final = (3, 90, 7200, 30 * 86_400, 5 * 365 * 86_400)
_START_S: Final = 60
#: The nodes agree on a step of all clocks within this time.
_AGREED_S: Final = 1.5


def with_mishaps(config: Swarm, seed: int) -> Swarm:
    """Turn a seed's configuration into one for this kind of run."""
    settings = {
        "fsync": "batch",
        "ack_timeout_ms": 8000,
        "bootstrap": "all",
        "clock_trust_after_ms": 3_600_000,
        "clock_step_hold_ms": Random(f"{seed} hold").choice((0, 0, 300_000)),
    }
    disk_s = min(config.disk_s, 0.005)
    return replace(config, settings={**config.settings, **settings}, disk_s=disk_s, mishaps=True)


async def scenario(world: World, trouble_s: float) -> None:
    """Begin mishaps for `trouble_s`, and then check the ledger."""
    ledger = Ledger(world)
    mishaps = _Mishaps(world, ledger)
    await mishaps.found()
    async with (
        world.connected("producer", 30) as producer,
        world.connected("consumer", 30) as consumer,
        trio.open_nursery() as consuming,
    ):
        await ledger.create(producer.client)
        consuming.start_soon(ledger.consume, consumer.client)
        async with trio.open_nursery() as publishing:
            publishing.start_soon(ledger.publish, producer.client)
            await trio.sleep(2)
            until_s = trio.current_time() + trouble_s
            while trio.current_time() < until_s:
                await mishaps.strike(producer.client)
            world.calm.set()
        await ledger.check(producer.client)
        consuming.cancel_scope.cancel()
    await mishaps.kill(world.computers)


@final
class _Mishaps:
    def __init__(self, world: World, ledger: Ledger) -> None:
        self._world = world
        self._ledger = ledger
        self._rng = world.rng("mishaps")
        self._all = world.computers
        #: Whether one node founds the cluster, and the others join it.
        self._is_grown = world.is_cluster and self._rng.random() < 0.2

    async def found(self) -> None:
        first, *others = self._all
        if not self._is_grown:
            await self._start(self._all)
            first.settings["bootstrap"] = "all" if others else "never"
            return
        founders = first.settings["initial_cluster"] = first.settings["initial_cluster"][:1]
        await self._start([first])
        async with self._world.connected("founder") as db:
            for one in others:
                one.settings |= {"initial_cluster": (), "join": founders}
                await db.client.cluster.add(one.name, self._world.peer_address(one.name))
            await self._start(others)
            with trio.fail_after(_START_S):
                while not all(one.votes for one in (await db.client.cluster.status()).nodes):  # noqa: ASYNC110
                    await trio.sleep(0.25)

    async def strike(self, db: Client) -> None:
        kinds = {"all clocks wrong": self._all_clocks, "volume missing": self._missing_volume}
        if self._world.is_cluster:
            kinds["one clock wrong"] = self._one_clock
        if not self._is_grown:  # A node that joins cannot be restored.
            kinds["restored"] = lambda: self._restore(db)
        [kind] = self._rng.choices(list(kinds), [2 if "clock" in one else 1 for one in kinds])
        self._world.trace.fault(kind)
        await kinds[kind]()

    async def kill(self, computers: Sequence[Computer], *refusals: type[Exception]) -> None:
        """Cut the power of some nodes. None may have exited, except with one of `refusals`."""
        for one in computers:
            for error in await one.failure() if one.died else ():
                if not isinstance(error, refusals):
                    self._world.violation(f"{one.name} died: {error!r}")
            await one.lose_power(self._rng)

    async def _one_clock(self) -> None:
        rebooted = self._rng.sample(self._all, self._rng.choice((0, 0, 1, len(self._all))))
        await self._wrong([self._rng.choice(rebooted or self._all)], self._step_ms(), rebooted)

    async def _all_clocks(self) -> None:
        step_ms = self._step_ms()
        rebooted = self._rng.sample(self._all, self._rng.choice((0, 0, 1, len(self._all))))
        hold_ms = self._world.swarm.settings["clock_step_hold_ms"]
        if -hold_ms < step_ms < 0:
            # It may pass for the correction of recent downtime, and its end is then rightly held.
            step_ms = -step_ms
        if rebooted or not hold_ms:
            self._ledger.excuse_early(max(0, step_ms))
        await self._wrong(self._all, step_ms, rebooted)
        self._ledger.excuse_early(0)

    async def _wrong(
        self, wrong: Sequence[Computer], step_ms: int, rebooted: Sequence[Computer]
    ) -> None:
        """Step some clocks and back. The `rebooted` nodes are down during one of the two steps."""
        down_at = self._rng.choice((step_ms, step_ms, -step_ms))
        for by_ms, pause_s in ((step_ms, self._rng.choice((0.1, 1, 4))), (-step_ms, _AGREED_S)):
            down = rebooted if by_ms == down_at else ()
            await self.kill(down)
            for one in wrong:
                self._world.trace.say(one.name, "steps by", by_ms)
                one.clock.set(step_ms=by_ms)
            await self._start(down)
            await trio.sleep(pause_s)

    async def _missing_volume(self) -> None:
        """Start one node without its volume, or all but one while that is down."""
        down = empty = [self._all[0] if self._is_grown else self._rng.choice(self._all)]
        if self._world.is_cluster and not self._is_grown and self._rng.random() < 0.5:
            down = self._all
            empty = self._rng.sample(self._all, len(self._all) - 1)
        await self.kill(down)
        volumes = [one.mount() for one in empty]
        for one in empty:
            one.launch()
        await trio.sleep(4)
        if serving := [one.name for one in empty if one.serves]:
            self._world.violation(f"I29: empty nodes serve: {serving}")
        await self.kill(empty, RemovedFromCluster, ConfigError)
        for one, volume in zip(empty, volumes, strict=True):
            one.mount(volume)
        await self._start(down)

    async def _restore(self, db: Client) -> None:
        kept = self._ledger.acked()
        vault = Vault()
        await vault.create(db)
        await trio.sleep(self._rng.choice((1, 3)))
        await self.kill(self._all)
        self._ledger.excuse_loss(kept)
        for one in self._all:
            one.mount()
            vault.restore(one)
        await self._start(self._all)
        await trio.sleep(2)

    async def _start(self, computers: Sequence[Computer]) -> None:
        for one in computers:
            self._world.trace.say(one.name, "starts")
            one.launch()
        with trio.fail_after(_START_S):
            for one in computers:
                await one.settled()

    def _step_ms(self) -> int:
        return self._rng.choice((1000, 1000, -1000)) * self._rng.choice(_STEPS_S)
