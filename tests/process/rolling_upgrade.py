"""Upgrade a real cluster from the last release under load, roll back, and upgrade again.

    python -m tests.process.rolling_upgrade

Nodes of both versions are killed with SIGKILL, also after finalizing. A released version is
extracted from git and uses this environment's libraries. The load and checker come from
`tests.process.load`. The released client runs against the mixed cluster, the finalized cluster and
an upgraded standalone node. A worker of each version runs long jobs throughout.

A cluster below the oldest feature level must refuse a rolling upgrade, and take one as a whole.
"""

import json
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final

import click
import pytest
import trio
from rich.console import Console

from chronosdb.client import ChronosError, Conflict, InvalidArgument, connect
from chronosdb.raft import LATEST_LEVEL, Options
from chronosdb.wire.limits import OLDEST_LEVEL
from tests.process.harness import NodeDied, NodeProcess, http_get
from tests.process.load.display import workplace
from tests.process.load.plan import HEALED_MS, Plan
from tests.process.load.run import Load, run_load
from tests.process.load.world import TOPIC
from tests.process.machine_cluster import Machine, machine_cluster
from tests.process.upgrade_jobs import long_jobs
from tests.proof.history import Recorder
from tests.proof.screen import print_verdict
from tests.support.releases import CURRENT, PREVIOUS, Version, extract, level_of

#: The commit of 0.11.0, whose clusters are below `OLDEST_LEVEL`.
_TOO_OLD: Final = "acac091b"
_FILLERS: Final = 50
_STEP_TIMEOUT_S: Final = 300.0


async def run_program(name: str, version: Version, *arguments: str) -> None:
    program = Path(__file__).with_name(name)
    with trio.fail_after(_STEP_TIMEOUT_S):
        await trio.run_process([*version, sys.executable, "-P", program, *arguments])


async def run_released_client(released: Version, servers: str, *credentials: str) -> None:
    await run_program("released_client.py", released, servers, *credentials)
    click.echo("the released client works")


async def expect_refusal(node: NodeProcess, released: Version) -> None:
    """Check that the released version does not open a data directory of a higher level."""
    if level_of(released) == LATEST_LEVEL:
        return
    node.wrapper = released
    with pytest.raises(NodeDied, match="identity has format"):
        await node.start(_STEP_TIMEOUT_S)
    node.wrapper = CURRENT


class RollingUpgrade(Load):
    """The cluster load, with changes of version in place of faults."""

    def __init__(self, released: Version, directory: Path, plan: Plan, recorder: Recorder) -> None:
        super().__init__(directory, plan, recorder)
        self.cluster.wrapper = self._released = released
        self._level = level_of(released)
        self._directory = directory

    def _connect(self):
        return connect(self.cluster.servers, timeout=60, **self.cluster.credentials)

    async def _run_released_client(self) -> None:
        credentials = self.cluster.credentials.values()
        await run_released_client(self._released, self.cluster.servers, *credentials)

    async def disturb(self) -> None:
        await self._expect_not_finalized()
        outcomes: dict[str, int] = {}
        async with long_jobs(self._directory, self.cluster, (self._released, CURRENT), outcomes):
            await self._upgrade(kill=False)
            await self._roll_back()
            await self._upgrade(kill=True)
            await self._finalize()
        faults = ("lost", "started twice", "overlapping")
        self.stage.problems += [f"long jobs were {one}" for one in faults if outcomes.get(one)]

    async def _upgrade(self, *, kill: bool) -> None:
        for name in self.cluster.nodes:
            async with self._restart(name, CURRENT, "upgrade", kill=kill):
                pass
            if name != "n3":
                await self._expect_not_finalized()
                # Each version is the controller during one restart of the other.
                async with self._connect() as db:
                    await db.cluster.transfer("n1" if kill else "n3")
            if name == "n2":
                await self._run_released_client()

    async def _roll_back(self) -> None:
        """n1 receives a metadata snapshot of the current version; the others find one on disk."""
        async with self._restart("n1", self._released, "rollback", kill=False):
            await self._fill_metadata_log()
        for name in ("n2", "n3"):
            async with self._restart(name, self._released, "rollback", kill=name == "n2"):
                pass
        for node in self.cluster.nodes.values():
            assert (node.process.data_dir / "raft/snapshot").exists(), node.name

    async def _finalize(self) -> None:
        click.echo(await self.cluster.command("upgrade", "status"))
        if self._level < LATEST_LEVEL:
            await self.cluster.command("upgrade", "finalize", "--yes")
        status = json.loads(await self.cluster.command("upgrade", "status", "--json"))
        assert status["feature_level"] == LATEST_LEVEL, status
        async with self._connect() as db:
            await db.update_topic(TOPIC, max_pending=10**9)
        async with self._restart("n1", CURRENT, "refused rollback", kill=True):
            await expect_refusal(self.cluster["n1"].process, self._released)
        for name in ("n2", "n3"):
            async with self._restart(name, CURRENT, "finalized restart", kill=True):
                pass
        await self._run_released_client()

    async def _expect_not_finalized(self) -> None:
        async with self._connect() as db:
            with suppress(Conflict):  # Before the first upgrade, there is nothing to finalize.
                await db.cluster.finalize_upgrade()
            assert (await db.cluster.upgrade_status()).feature_level == self._level

    async def _fill_metadata_log(self) -> None:
        """Force a compaction with commands that are logged and then rejected."""

        async def fill(name: str) -> None:
            async with self._connect() as db:
                for _ in range(Options().compact_entries // _FILLERS):
                    with pytest.raises(InvalidArgument, match="unknown setting"):
                        await db.create_topic(name, unknown=1)

        async with trio.open_nursery() as nursery:
            for number in range(_FILLERS):
                nursery.start_soon(fill, f"filler-{number}")

    @asynccontextmanager
    async def _restart(
        self, name: str, version: Version, step: str, *, kill: bool
    ) -> AsyncIterator[None]:
        """Stop a node, run the block, start `version`, and wait until all replicas are in sync."""
        process = self.cluster[name].process
        saw = self.world.recorder.saw
        step += " after kill -9" if kill else ""
        click.echo(f"{name}: {step}")
        saw("fault", {"what": step, "on": True})
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.pulse.measure, step, trio.current_time())
            if kill:
                await process.kill()
                saw("crash", {"how": "kill -9"}, name)
            else:
                assert await process.stop(timeout_s=60) == 0
                saw("stop", {"code": 0}, name)
            yield
            process.wrapper = version
            saw("start", {}, name)
            await self.cluster.start(name)
            saw("serving", {}, name)
        saw("fault", {"what": step, "on": False})
        saw("healed", {"bound_ms": HEALED_MS})
        await self.pulse.wait_for_success(trio.current_time())
        await self._until_in_sync()
        await trio.sleep(self._plan.every_s)

    async def _until_in_sync(self) -> None:
        with trio.fail_after(_STEP_TIMEOUT_S):
            async with self._connect() as db:
                while True:
                    with suppress(ChronosError):
                        partitions = await db.cluster.topic(TOPIC)
                        if all(p.leader and all(c.in_sync for c in p.copies) for p in partitions):
                            return
                    await trio.sleep(0.5)


async def upgrade_standalone(released: Version, directory: Path) -> None:
    """Try the current version with finalizing turned off, roll back, then upgrade with defaults.

    Each start follows a kill, and must find every pending event, id and ack of the earlier ones.
    """
    trial = ("--finalize-upgrade-after", "0s")
    lives = ((released, ()), (CURRENT, trial), (released, ()), (CURRENT, ()), (CURRENT, ()))
    async with NodeProcess(directory / "standalone", directory / "standalone.log") as node:
        for number, (version, options) in enumerate(lives):
            await node.kill()
            node.wrapper = version
            node.options = ("--http", "off", *options)
            await node.start(_STEP_TIMEOUT_S)
            await run_program("upgrade_life.py", CURRENT, node.address, str(number))
        await run_released_client(released, node.address)
        await node.kill()
        await expect_refusal(node, released)


async def upgrade_whole(directory: Path) -> None:
    """Have a rolling upgrade from below the oldest level refused, and then follow its advice."""
    old = extract(_TOO_OLD, directory / "old")
    lives = map(str, count())
    async with machine_cluster(directory) as cluster:

        async def continue_life(client: Version) -> None:
            for machine in cluster.machines.values():
                await _until_machine_in_sync(machine)
            await run_program("upgrade_life.py", client, cluster.servers, next(lives))

        cluster.wrapper = old
        await cluster.found("a", "b", "c")
        await continue_life(old)
        first = cluster["a"]
        first.wrapper = CURRENT
        with pytest.raises(NodeDied, match="Stop every node, install this version on all"):
            await first.restart()
        assert "Traceback" not in first.log_text()
        first.wrapper = old
        await first.restart()
        await continue_life(old)
        click.echo(f"a rolling upgrade from {_TOO_OLD} is refused, and the old version goes on")

        for machine in cluster.machines.values():
            assert await machine.stop(timeout_s=60) == 0
            machine.wrapper = CURRENT
        await cluster.start("a", "b", "c")
        await continue_life(CURRENT)
        async with cluster.connect() as db:
            assert (await db.cluster.upgrade_status()).feature_level >= OLDEST_LEVEL
        await first.kill()
        await expect_refusal(first, old)
    click.echo("stopped whole, that cluster is upgraded")


async def _until_machine_in_sync(machine: Machine) -> None:
    with trio.fail_after(_STEP_TIMEOUT_S):
        while (await http_get(machine.http, "/in-sync"))[0] != 200:  # noqa: ASYNC110
            await trio.sleep(0.2)


@click.command()
@click.option("--seed", type=int, default=1, show_default=True)
@click.option("--rate", type=click.FloatRange(min=10), default=1000.0, show_default=True)
@click.option("--secure", is_flag=True, help="Use TLS and authentication.")
def main(seed: int, rate: float, secure: bool) -> None:
    """Roll a cluster from the last release to this version and back under load; check the history."""
    click.echo(f"upgrading from {PREVIOUS}")
    with workplace("chronos-upgrade-") as place:
        released = extract(PREVIOUS, place.path / "released")
        trio.run(upgrade_standalone, released, place.path)
        (place.path / "whole").mkdir()
        trio.run(upgrade_whole, place.path / "whole")
        plan = Plan(seconds=30, seed=seed, rate=rate, every_s=1, secure=secure)
        result, verdict = run_load(place.path, plan, partial(RollingUpgrade, released))
        print_verdict(Console(width=140, highlight=False), place.path / "history.jsonl", verdict)
        place.keep = not result.kept
    click.echo(result.summary())
    sys.exit(not result.kept)


if __name__ == "__main__":
    main()
