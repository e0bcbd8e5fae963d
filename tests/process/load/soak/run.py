"""A long run without faults, in which no process may exit and nothing may keep growing.

Rolling restarts come at the end, because a restart would hide a node's growth.
"""

import json
import logging
import sys
from collections import Counter
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any, Final

import click
import httpx
import trio

from bench.host import free_ports
from tests.process.cluster_nodes import FOUNDERS
from tests.process.load.gauges import folder_bytes
from tests.process.load.soak import tasks
from tests.process.load.soak.growth import Samples, Trend, gauges_of
from tests.process.load.soak.traffic import GRANTS, PAUSES_S, TOPICS, WITH_HISTORY, Traffic
from tests.process.loopback_receiver import loopback_receiver
from tests.process.machine_cluster import MachineCluster, machine_cluster
from tests.process.outages.launching import COMMANDS, PRODUCER, program
from tests.support.pki import Pki

logger = logging.getLogger(__name__)

#: Logs turn over, and caches are full, within minutes. Whatever grows after that has no limit.
_SETTINGS: Final = {
    "retention": "1m",
    "dedup_window": "1m",
    "segment_bytes": "1MB",
    "record_cache": "1MiB",
    "views_write_buffer": "1MiB",
    "scrub_interval": "5m",
}
_SAMPLES: Final = 400
_ROUND_S: Final = 180
#: These finish their last round, because httpx leaks its socket if it is cancelled in a TLS handshake.
_OVER_HTTP: Final = frozenset({"http", "http_kept", "dashboard", "refusals"})
#: The rolling restarts go on for this share of the run's time, and for at least one round.
_RESTARTS_SHARE: Final = 0.1
#: A busy host causes failovers, which can fail a request.
_FAILED_SHARE: Final = 0.05


@dataclass(slots=True)
class Outcome:
    """What a soak did, and what it found."""

    rounds: Counter[str] = field(default_factory=Counter)
    failed: Counter[str] = field(default_factory=Counter)
    trends: list[Trend] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)

    @property
    def kept(self) -> bool:
        """Whether the run passed."""
        return not self.problems and not any(trend.grows for trend in self.trends)

    def summary(self) -> str:
        done = (f"{n:,} {name} ({self.failed[name]} failed)" for name, n in self.rounds.items())
        problems = (f"BROKEN {text}" for text in self.problems)
        verdict = f"{'nothing grows' if self.kept else 'FAILED'}; rounds: {', '.join(done)}"
        return "\n".join([*map(str, self.trends), *problems, verdict])


async def run_soak(folder: Path, seconds: float, workers: int) -> Outcome:
    """Run three machines and their clients. The folder gets all logs, and `samples.jsonl`."""
    outcome = Outcome()
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        receiver = await enter(loopback_receiver())
        cluster = await enter(machine_cluster(folder, workers=workers, **_SETTINGS))
        settings = await _found(cluster, folder, receiver.origin)
        admin = await enter(cluster.connect(60))
        settings |= {"user": "app", "token": (await admin.auth.create_user("app", GRANTS)).token}
        for topic, partitions in TOPICS.items():
            await admin.create_topic(topic, partitions)
        await admin.webhooks.create("webhook", "g", receiver.origin)
        await admin.create_group("kept", "g")
        for topic in WITH_HISTORY:
            await admin.update_group(topic, "g", history=True)
        await enter(tasks.jobs.running(admin, worker=False))
        programs = {
            name: await enter(program(folder, name, command, settings))
            for name, command in (COMMANDS | {"producer": PRODUCER, "tasks": tasks.WORKER}).items()
        }
        pids = {name: one.pid for name, one in (cluster.machines | programs).items()}
        for machine in cluster.machines.values() if workers > 1 else ():
            pids |= {f"{name}*": pid for name, pid in machine.pids().items() if pid != machine.pid}
        traffic = Traffic(admin, settings, programs["producer"], folder / tasks.HISTORY)
        stack.push_async_callback(traffic.aclose)
        async with trio.open_nursery() as nursery:
            async with trio.open_nursery() as over_http:
                for name in PAUSES_S:
                    owner = over_http if name in _OVER_HTTP else nursery
                    owner.start_soon(_repeat, traffic, name, outcome)
                await _watch(folder, seconds, pids, traffic, outcome)
                over_http.cancel_scope.cancel()  # These address one node, which is about to stop.
            if not outcome.problems:
                await _restart_in_turn(cluster, _RESTARTS_SHARE * seconds, outcome)
            nursery.cancel_scope.cancel()
        exited = [name for name, one in programs.items() if one.returncode is not None]
        outcome.problems += [f"{name} has exited; see its log" for name in exited]
        outcome.problems += await tasks.judge(folder / tasks.HISTORY)
        outcome.problems += _idle_parts(folder, outcome, len(receiver.calls))
    return outcome


async def _found(cluster: MachineCluster, folder: Path, origin: str) -> dict[str, Any]:
    """Start the cluster, and return the settings of its clients."""
    pki = cluster.pki = Pki(folder / "pki")
    machines = [cluster.plan(name, node_id=name, **pki.settings) for name in FOUNDERS]
    for machine in machines:
        machine.settings |= {
            "initial_cluster": ",".join(f"{one.name}={one.peer_address}" for one in machines),
            "admin_token_file": pki.token_file,
            "kafka_listen": f"127.0.0.1:{free_ports(machine.settings['workers'])[0]}",
            "webhook_allow": origin,
            "webhook_allow_net": "127.0.0.1",
        }
    await cluster.start(*FOUNDERS)
    wanted = sum(machine.settings["workers"] for machine in machines)
    await cluster.until(lambda status: sum(node.reached for node in status.nodes) == wanted, 180)
    return {
        "servers": cluster.servers,
        "urls": ",".join(f"https://{one.http}" for one in machines),
        "kafka": ",".join(one.settings["kafka_listen"] for one in machines),
        "webhook": origin,
        "ca": pki.ca,
    }


async def _repeat(traffic: Traffic, name: str, outcome: Outcome) -> None:
    for number in count():
        try:
            with trio.fail_after(_ROUND_S, shield=name in _OVER_HTTP or name == "typed_tasks"):
                await getattr(traffic, name)(number)
        except Exception:
            logger.exception("round %d of %s failed", number, name)
            outcome.failed[name] += 1
        outcome.rounds[name] += 1
        await trio.sleep(PAUSES_S[name])


async def _watch(
    folder: Path, seconds: float, pids: dict[str, int], traffic: Traffic, outcome: Outcome
) -> None:
    """Sample every process until the time is over, or until one has exited."""
    samples = Samples()
    began_s = trio.current_time()
    steps = max(2, min(_SAMPLES, int(seconds / 5)))
    with click.progressbar(range(1, steps + 1), file=sys.stderr) as bar:
        for step in bar:
            await trio.sleep_until(began_s + seconds * step / steps)
            readings = {}
            for name, pid in pids.items():
                try:
                    readings[name] = gauges_of(pid)
                except FileNotFoundError, ProcessLookupError:
                    outcome.problems.append(f"{name} has exited; see its log")
                    return
            for number, name in enumerate(FOUNDERS):
                readings[name]["disk MiB"] = folder_bytes(folder / name) / 2**20
                with suppress(httpx.HTTPError):
                    readings[name]["series"] = await _series(traffic, number)
                outcome.rounds["scrape"] += 1
                outcome.failed["scrape"] += "series" not in readings[name]
            for name, gauges in readings.items():
                samples.add(name, gauges)
            with (folder / "samples.jsonl").open("a") as file:
                file.write(json.dumps({"s": round(seconds * step / steps)} | readings) + "\n")
    outcome.trends = samples.trends()


async def _restart_in_turn(cluster: MachineCluster, seconds: float, outcome: Outcome) -> None:
    """Restart one machine after another, each once the cluster has recovered from the last."""
    nodes = [node.name for node in (await cluster.until(lambda _: True)).nodes]
    until_s = trio.current_time() + seconds
    while not outcome.rounds["restart"] or trio.current_time() < until_s:
        for machine in cluster.machines.values():
            await machine.restart()
            await cluster.settled(*nodes)
            outcome.rounds["restart"] += 1


async def _series(traffic: Traffic, node: int) -> int:
    async with traffic.api(node) as api:
        text = (await api.get(api.base_url.join("/metrics"))).text
    return sum(not line.startswith("#") for line in text.splitlines())


def _idle_parts(folder: Path, outcome: Outcome, webhook_calls: int) -> list[str]:
    """Name the activities and consumers that did too little for the run to show anything."""
    rounds = outcome.rounds
    found = [
        f"{outcome.failed[name]} of {rounds[name]} rounds of {name} failed"
        for name in (*PAUSES_S, "scrape")
        if outcome.failed[name] >= _FAILED_SHARE * rounds[name]
    ]
    (starts := folder / "starts").touch()
    jobs = Counter(line.split()[0] for line in starts.read_text().splitlines())
    jobs["webhook"] = webhook_calls
    published = {
        "python": rounds["native"] * 2 // 3,
        "webhook": rounds["native"] // 3,
        "celery": rounds["frameworks"],
        "django": rounds["frameworks"],
        "kafka": rounds["kafka"] * 40,
    }
    return found + [
        f"the {name} consumer ran {jobs[name]} of {wanted} jobs"
        for name, wanted in published.items()
        if jobs[name] < 0.9 * wanted
    ]
