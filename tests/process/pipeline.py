"""Run a three-stage transactional pipeline on real processes, killing workers and leaders."""

import sys
import tempfile
from collections import Counter
from itertools import count, cycle, islice
from pathlib import Path

import click
import trio

from chronosdb.client import Client, connect
from chronosdb.node.broker.broker import TRANSACTION_TOPIC
from chronosdb.wal import OsDisk
from tests.process.cluster_nodes import Cluster
from tests.process.pipeline_worker import history
from tests.proof import pipeline
from tests.proof.checker import Verdict, check
from tests.proof.dump_cluster import Holder, dump_cluster
from tests.proof.history import Recorder, read_history
from tests.proof.pipeline import LEDGER, STAGES
from tests.tidy.repository import ROOT


class Run:
    """One run: a cluster, two worker processes, and feeders in this process."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._cluster = Cluster(directory / "cluster", ("--http", "off"))
        self._calm = False
        self._lives = count()
        self.inputs: list[str] = []
        self.outputs: list[str] = []
        self.kills = Counter[str]()

    async def run(self, leader_kills: int) -> Verdict:
        """Run until the leaders have been killed and the pipeline has drained; check the history."""
        cluster = self._cluster
        with history(self._directory / "feeder.jsonl") as recorder:
            async with cluster.running(), connect(cluster.servers, timeout=60) as db:
                for topic in (*STAGES, LEDGER):
                    await db.create_topic(topic, 2, max_attempts=1000)
                async with trio.open_nursery() as workers:
                    for life_s in (1.0, 2.5):
                        workers.start_soon(self._run_workers, life_s)
                    async with trio.open_nursery() as feeders:
                        for _ in range(4):
                            feeders.start_soon(self._feed, db, recorder)
                        await self._kill_leaders(leader_kills)
                    await self._drain(db)
                    workers.cancel_scope.cancel()
            recorder.saw("relayed", {"consumed": STAGES})
            nodes = cluster.nodes.values()
            dump_cluster(
                recorder, {n.name: Holder(OsDisk(), str(n.process.data_dir)) for n in nodes}
            )
        lines = [line for path in self._directory.glob("*.jsonl") for line in read_history(path)]
        return check(sorted(lines, key=lambda line: line.t_ns))

    async def _feed(self, db: Client, recorder: Recorder) -> None:
        while not self._calm:
            self.inputs.append(name := f"item-{len(self.inputs)}")
            await pipeline.start(db, recorder, name)
            await trio.sleep(0.05)

    async def _run_workers(self, life_s: float) -> None:
        """Keep one worker running, and kill it `life_s` after its first transaction."""
        while True:
            path = self._directory / f"worker-{next(self._lives)}.jsonl"
            path.touch()
            command = [
                sys.executable,
                "-m",
                "tests.process.pipeline_worker",
                self._cluster.servers,
                str(path),
            ]
            with path.with_suffix(".log").open("wb") as log:
                process = await trio.lowlevel.open_process(command, cwd=ROOT, stderr=log)
            try:
                while not path.stat().st_size and process.returncode is None:  # noqa: ASYNC110
                    await trio.sleep(0.1)
                await trio.sleep(life_s)
                if self._calm:
                    await process.wait()
                self.kills["workers"] += process.returncode is None
            finally:
                process.kill()
                with trio.CancelScope(shield=True):
                    await process.wait()

    async def _kill_leaders(self, times: int) -> None:
        cluster = self._cluster
        for topic in islice(cycle((*STAGES, LEDGER, TRANSACTION_TOPIC)), times):
            await trio.sleep(2)
            with trio.fail_after(120):
                while not (self.kills["workers"] and (leader := (await cluster.leaders(topic))[0])):  # noqa: ASYNC110
                    await trio.sleep(0.2)
            await cluster.kill(leader)
            self.kills["leaders"] += 1
            await trio.sleep(2)
            await cluster.start(leader)
        self._calm = True

    async def _drain(self, db: Client) -> None:
        with trio.move_on_after(120):
            while len(self.outputs) < len(self.inputs):
                await trio.sleep(0.5)
                self.outputs = await pipeline.finished(db)
        await trio.sleep(2)  # For the slowest relay, and for any duplicate.
        self.outputs = await pipeline.finished(db)


@click.command(help=__doc__)
@click.option("--kills", type=click.IntRange(1), default=20, help="Number of leaders to kill.")
def main(kills: int) -> None:
    with tempfile.TemporaryDirectory(prefix="chronos-pipeline-") as directory:
        run = Run(Path(directory))
        verdict = trio.run(run.run, kills)
    for violation in verdict.violations:
        click.echo(f"{violation.invariant}: {violation.text}")
    click.echo(f"killed {dict(run.kills)}; checked {dict(verdict.judged['I20'])}")
    click.echo(
        f"{len(run.inputs)} inputs, {len(run.outputs)} outputs, {len({*run.outputs})} distinct"
    )
    sys.exit(0 if verdict.kept and sorted(run.inputs) == sorted(run.outputs) else 1)


if __name__ == "__main__":
    main()
