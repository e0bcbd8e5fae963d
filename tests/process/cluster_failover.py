"""Measure failover time by repeatedly killing a partition's leader with kill -9.

    python -m tests.process.cluster_failover --kills 50

Events are published one at a time to three replicas with quorum acks. An outage lasts from the kill
until a publish that began after it is acknowledged. All acknowledged events must be stored once and
in order at the end. The killed node is often also the Raft leader.
"""

from __future__ import annotations

import statistics
import sys
import tempfile
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Final

import click
import trio
from rich.progress import track

from chronosdb.client import ChronosError, Client, PublishResult, connect
from tests.process.cluster_nodes import Cluster
from tests.process.cluster_phases import Phases, middle
from tests.process.harness import now_ms

TOPIC: Final = "orders"
OPTIONS: Final = ("--http", "off", "--log-level", "info")
#: The target for the 99th percentile of failover time.
P99_S: Final = 3.0
_REQUEST_S: Final = 20.0
#: The range of pauses between kills, in which the restarted node catches up.
_CALM_S: Final = (1.0, 3.0)
_LEADERLESS_PAUSE_S: Final = 0.1
#: The number of slowest outages to break down by phase.
_SLOWEST: Final = 3


@dataclass(slots=True)
class Failover:
    """A failover measurement and its results."""

    cluster: Cluster
    rng: Random
    outages_s: list[float] = field(default_factory=list)
    #: The breakdown of each outage.
    phases: list[Phases] = field(default_factory=list)
    acked: list[PublishResult] = field(default_factory=list)
    _begun_s: float = 0.0
    _answered: trio.Event = field(default_factory=trio.Event)

    async def run(self, kills: Iterable[int]) -> None:
        """Kill the leader once per item, then assert that no acknowledged event is lost."""
        async with self.cluster.running(), trio.open_nursery() as nursery:
            async with connect(self.cluster.servers, timeout=_REQUEST_S) as db:
                await db.create_topic(TOPIC, 1, replication=3, acks="quorum")
                nursery.start_soon(self._publish, db)
                for _ in kills:
                    await trio.sleep(self.rng.uniform(*_CALM_S))
                    await self._kill_the_leader()
                nursery.cancel_scope.cancel()
            await self._check()

    async def _publish(self, db: Client) -> None:
        while True:
            self._begun_s = trio.current_time()
            self.acked.append(await db.publish(TOPIC, b"x" * 256, after=3600))
            self._answered.set()
            self._answered = trio.Event()
            await trio.sleep(0.002)

    async def _kill_the_leader(self) -> None:
        leader = await self._leader()
        killed_s, killed_ms = trio.current_time(), now_ms()
        await self.cluster.kill(leader)
        with trio.fail_after(60):
            while True:
                begun_s = self._begun_s
                await self._answered.wait()
                if begun_s > killed_s:
                    break
        self.outages_s.append(trio.current_time() - killed_s)
        logs = [node.process.log for node in self.cluster.nodes.values()]
        times_s = killed_ms / 1000, now_ms() / 1000
        self.phases.append(Phases.of(logs, leader, f"{TOPIC}/0", *times_s))
        await self.cluster.start(leader)

    async def _leader(self) -> str:
        with trio.fail_after(60):
            while True:
                with suppress(ChronosError):
                    [leader] = await self.cluster.leaders(TOPIC)
                    if leader:
                        return leader
                await trio.sleep(_LEADERLESS_PAUSE_S)

    async def _check(self) -> None:
        offsets = [result.offset for result in self.acked]
        assert offsets == sorted(set(offsets)), "acked offsets are repeated or out of order"
        async with connect(self.cluster.servers, timeout=60) as db:
            stored = {event.message_id: event.offset async for event in db.pending(TOPIC)}
        lost = [one for one in self.acked if stored.get(one.message_id) != one.offset]
        assert not lost, f"acked events were lost: {lost[:5]}"


def failover(directory: Path, kills: int, seed: int, *, show: bool = False) -> Failover:
    """Run the failover measurement with its data in `directory`."""
    run = Failover(Cluster(directory / "nodes", OPTIONS), Random(seed))
    trio.run(run.run, track(range(kills), "kills") if show else range(kills))
    return run


@click.command()
@click.option("--kills", type=click.IntRange(min=1), default=50, show_default=True)
@click.option("--seed", type=int, default=1, show_default=True)
def main(kills: int, seed: int) -> None:
    """Kill the leader repeatedly. Exit with 1 if the p99 outage exceeds the target."""
    with tempfile.TemporaryDirectory(prefix="chronos-failover-") as directory:
        run = failover(Path(directory), kills, seed, show=True)
    outages_s = sorted(run.outages_s)
    p99_s = outages_s[min(len(outages_s) - 1, int(0.99 * len(outages_s)))]
    click.echo(
        f"{kills} leaders killed -9, {len(run.acked):,} events acked and stored;"
        f" from a kill to the next acked publish: median {statistics.median(outages_s):.2f} s,"
        f" p99 {p99_s:.2f} s, at most {outages_s[-1]:.2f} s"
    )
    click.echo(f"median of each phase: {middle(run.phases)}")
    pairs = sorted(zip(run.outages_s, run.phases, strict=True), key=lambda pair: -pair[0])
    for outage_s, phases in pairs[:_SLOWEST]:
        click.echo(f"slow outage of {outage_s:.2f} s: {phases}")
    sys.exit(p99_s > P99_S)


if __name__ == "__main__":
    main()
