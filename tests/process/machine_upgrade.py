"""Roll three machines with workers and TLS from the last release to this one, back, and forward.

Run with `python -m tests.process.machine_upgrade`. A producer publishes throughout, and a worker
of each version runs long jobs. At the end the upgrade is finalized, and the jobs' topics are split.
"""

from collections import Counter
from itertools import count

import click
import trio

from chronosdb.raft import LATEST_LEVEL
from tests.process.load.display import workplace
from tests.process.machine_cluster import assert_whole, fill, machine_cluster
from tests.process.upgrade_jobs import MODES, long_jobs
from tests.support.pki import Pki
from tests.support.releases import CURRENT, PREVIOUS, extract, level_of

_NODES = ("a", "a.2", "b", "b.2", "c", "c.2")


async def publish_steadily(db, acked, stop):
    for number in count():
        if stop.is_set():
            return
        acked.append((await db.publish("steady", b"", message_id=str(number))).message_id)
        await trio.sleep(0.05)


async def roll(cluster, version, step, *, kill):
    for name, machine in cluster.machines.items():
        click.echo(f"{name}: {step}{' after kill -9' * kill}")
        if kill:
            await machine.kill()
        machine.wrapper = version
        await machine.restart()
        await cluster.settled(*_NODES)


async def upgrade(directory, released):
    secret = directory / "secret"
    secret.write_text("known to all machines of this test")
    pki = Pki(directory / "pki")
    secured = {**pki.settings, "admin_token_file": pki.token_file, "cluster_secret_file": secret}
    async with machine_cluster(directory, workers=2, **secured) as cluster:
        cluster.pki = pki
        cluster.wrapper = released
        await cluster.found("a", "b", "c")
        await cluster.settled(*_NODES)
        await fill(cluster)
        acked = []
        outcomes = {}
        stop = trio.Event()
        async with cluster.connect(60) as db:
            await db.create_topic("steady", 6)
            jobs = long_jobs(directory, cluster, (released, CURRENT), outcomes)
            async with jobs, trio.open_nursery() as nursery:
                nursery.start_soon(publish_steadily, db, acked, stop)
                await roll(cluster, CURRENT, "upgrade", kill=False)
                await roll(cluster, released, "rollback", kill=False)
                await roll(cluster, CURRENT, "upgrade", kill=True)
                if level_of(released) < LATEST_LEVEL:
                    await db.cluster.finalize_upgrade()
                assert (await db.cluster.upgrade_status()).feature_level == LATEST_LEVEL
                for topic in MODES:
                    click.echo(f"splitting {topic}")
                    await db.split_topic(topic, 4)
                stop.set()
            stored = Counter([event.message_id async for event in db.replay("steady")])
        await assert_whole(cluster)
    assert stored == Counter(acked)
    assert not any(outcomes[fault] for fault in ("lost", "started twice", "overlapping")), outcomes
    click.echo(f"each of {len(acked):,} acknowledged events is stored once")


@click.command(help=__doc__)
def main():
    with workplace("chronos-upgrade-") as place:
        trio.run(upgrade, place.path, extract(PREVIOUS, place.path / "released"))
        place.keep = False


if __name__ == "__main__":
    main()
