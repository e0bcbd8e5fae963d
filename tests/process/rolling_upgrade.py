"""Upgrade a real cluster from each released version under load, roll back, and upgrade again.

    python -m tests.process.rolling_upgrade

Nodes of both versions are killed with SIGKILL, also after finalizing. A released version is
extracted from git and uses this environment's libraries. The load and checker come from
`tests.process.load`. The released client runs against the mixed cluster, the finalized cluster and
an upgraded standalone node. A worker of each version runs long jobs throughout.
"""

import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext, suppress
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Final

import click
import pytest
import trio
from rich.console import Console

from chronosdb.client import ChronosError, Client, Conflict, InvalidArgument, connect
from chronosdb.raft import LATEST_LEVEL, FeatureLevel, Options
from tests.process.harness import NodeDied, NodeProcess
from tests.process.load.display import workplace
from tests.process.load.plan import HEALED_MS, SETTINGS, Plan
from tests.process.load.run import Load, run_load
from tests.process.load.world import TOPIC
from tests.process.upgrade_jobs import long_jobs
from tests.proof.history import Recorder
from tests.proof.screen import print_verdict
from tests.tidy.repository import ROOT

#: The commits of the released versions, newest first.
RELEASED: Final = (
    "b3045f4c",
    "acac091b",
    "994c856d",
    "ca23d066",
    "4b901be1",
    "e9666b98",
    "b0dd81d9",
    "331f9415",
    "125d5f5a",
    "7a1395b0",
    "6ebb941a",
    "8d2c59e",
)
#: The last release whose clusters had no workers.
BEFORE_MACHINES: Final = "331f9415"
_SOURCE_ROOTS: Final = ("node", "raft", "wal", "sched", "client")
_FILLERS: Final = 50
_STEP_TIMEOUT_S: Final = 300.0

#: The command prefix that selects a version; empty for the current one.
Version = tuple[str, ...]
CURRENT: Final[Version] = ()


def level_of(version: Version) -> int:
    """Return the highest feature level that a version supports."""
    probe = "import chronosdb.raft as r; print(int(getattr(r, 'LATEST_LEVEL', 0)))"
    return int(subprocess.check_output([*version, sys.executable, "-c", probe]))


def extract(revision: str, directory: Path) -> Version:
    """Extract the sources of a commit into `directory`."""
    directory.mkdir()
    command = ["git", "archive", revision, *_SOURCE_ROOTS]
    archive = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=False)
    if archive.returncode:
        raise click.ClickException(f"{revision} is not in this clone: run `git fetch --unshallow`")
    subprocess.run(["tar", "-xf", "-"], cwd=directory, input=archive.stdout, check=True)
    if find_spec("plyvel") is None:  # The first release knows only this name of the binding.
        (directory / "wal" / "plyvel.py").write_text("from plyvel_next import *\n")
    paths = os.pathsep.join(str(directory / root) for root in _SOURCE_ROOTS)
    version = ("env", f"PYTHONPATH={paths}")
    probe = "import chronosdb.client as c; print(c.__file__)"
    imported = subprocess.check_output([*version, sys.executable, "-c", probe], text=True)
    assert imported.startswith(str(directory)), imported
    return version


async def run_released_client(released: Version, servers: str, *credentials: str) -> None:
    program = Path(__file__).with_name("released_client.py")
    with trio.fail_after(_STEP_TIMEOUT_S):
        await trio.run_process([*released, sys.executable, "-P", program, servers, *credentials])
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

    def _newer_options(self) -> tuple[str, ...]:
        return ()  # `_restart` passes them to the current version.

    async def disturb(self) -> None:
        # Leases outlast a change of leader only from feature level 4 on.
        self.world.recorder.saw("settings", {**SETTINGS, "lease_grace_ms": 0})
        await self._expect_not_finalized()
        outcomes: dict[str, int] = {}
        jobs = long_jobs(self._directory, self.cluster, (self._released, CURRENT), outcomes)
        # Older versions lack some of the group modes.
        async with jobs if self._level >= FeatureLevel.V2 else nullcontext():
            await self._upgrade(kill=False)
            await self._roll_back()
            await self._upgrade(kill=True)
            await self._finalize()
        faults = ["lost"]
        if self._level >= FeatureLevel.V4:
            faults += ["started twice", "overlapping"]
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
            if self._level:
                with suppress(Conflict):  # Before the first upgrade, there is nothing to finalize.
                    await db.cluster.finalize_upgrade()
                assert (await db.cluster.upgrade_status()).feature_level == self._level
                return
            with pytest.raises(Conflict, match=r"older version|no reachable node"):
                await db.cluster.finalize_upgrade()
            with pytest.raises(Conflict, match="needs feature level"):
                await db.update_topic(TOPIC, max_pending=10**9)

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
            process.wrapper = version or ("env", "CHRONOS_CLOCK_TRUST_AFTER=0s")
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
            async with connect(node.address, timeout=60) as db:
                await _continue_life(db, number)
        await run_released_client(released, node.address)
        await node.kill()
        await expect_refusal(node, released)


async def _continue_life(db: Client, number: int) -> None:
    await db.create_topic("kept", partitions=4)
    assert await db.count_pending("kept") == number
    for earlier in range(number + 1):
        result = await db.publish("kept", b"", message_id=f"now-{earlier}")
        assert result.duplicate == (earlier < number)
    with trio.fail_after(_STEP_TIMEOUT_S):
        async with db.consume("kept", group="g", mode="shared") as events:
            event = await anext(aiter(events))
            assert event.message_id == f"now-{number}"
            await event.ack()
    assert (await db.group("kept", "g")).lag == 0
    await db.publish("kept", b"", after=86_400)


@click.command()
@click.option(
    "--released",
    "revisions",
    multiple=True,
    default=RELEASED,
    show_default=True,
    help="A git commit. Repeatable.",
)
@click.option("--seed", type=int, default=1, show_default=True)
@click.option("--rate", type=click.FloatRange(min=10), default=1000.0, show_default=True)
@click.option("--secure", is_flag=True, help="Use TLS and authentication; not with 8d2c59e.")
def main(revisions: tuple[str, ...], seed: int, rate: float, secure: bool) -> None:
    """Roll a cluster from each release to this version and back under load; check the history."""
    sys.exit(not all(_upgrade_from(revision, seed, rate, secure=secure) for revision in revisions))


def _upgrade_from(revision: str, seed: int, rate: float, *, secure: bool) -> bool:
    """Run the whole test from one release, and return whether every guarantee was kept."""
    click.echo(f"upgrading from {revision}")
    with workplace("chronos-upgrade-") as place:
        released = extract(revision, place.path / "released")
        trio.run(upgrade_standalone, released, place.path)
        plan = Plan(seconds=30, seed=seed, rate=rate, every_s=1, varies_fsync=False, secure=secure)
        result, verdict = run_load(place.path, plan, partial(RollingUpgrade, released))
        print_verdict(Console(width=140, highlight=False), place.path / "history.jsonl", verdict)
        place.keep = not result.kept
    click.echo(result.summary())
    return result.kept


if __name__ == "__main__":
    main()
