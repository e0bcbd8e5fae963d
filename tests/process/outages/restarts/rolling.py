"""Restarts each machine in turn as docs/upgrades.md says, and gathers the history."""

import ssl
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from itertools import product
from typing import Final

import httpx
import trio

from tests.process.harness import now_ms
from tests.process.machine_cluster import Machine
from tests.process.outages.launching import enqueue
from tests.process.outages.records import (
    Job,
    Request,
    Start,
    read_requests,
    read_starts,
)
from tests.process.outages.restarts.deployment import OWN_TOPICS, PATIENCE_S, Deployment
from tests.process.outages.restarts.rules import CONSUMERS, History, Restart
from tests.process.outages.restarts.writes import Writes
from tests.support.waiting import until

_FRAMEWORKS: Final = {"celery": "celery", "django": "django.default"}
#: The Kafka consumer has no long jobs, and a webhook's call cannot outlast its node.
_WORKERS: Final = ("python", "typescript", "http", *_FRAMEWORKS)
#: The long jobs of a worker: those that run through all restarts, and each sort within one.
_THROUGHOUT: Final = 6
_WITHIN: Final = 3
#: The time from a SIGTERM to the end of the jobs that end during the stop.
_INTO_STOP_S: Final = 1.0
#: The traffic goes on while leaders return to the last node, and their lease graces end.
_AFTERMATH_S: Final = 12.0


class RollingRestart:
    """One run. A standalone node is restarted three times."""

    def __init__(self, site: Deployment) -> None:
        self._site = site
        self._writes = Writes(site.db, site.cell)
        self._restarts: list[Restart] = []
        self._enqueued: list[Request] = []

    async def play(self) -> History:
        site = self._site
        machines = list(site.cluster.machines.values())
        for machine in machines:
            await self._until_in_sync(machine)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._writes.run)
            nursery.start_soon(self._watch_programs)
            await self._warm_up()
            await self._start_jobs("throughout", _WORKERS, _THROUGHOUT)
            self._writes.slowest.clear()
            for number in range(3):
                await self._restart(machines[number % len(machines)], number)
            await trio.sleep(_AFTERMATH_S)
            self._touch("throughout")
            self._touch("stop")
            self._writes.stop()
        with trio.fail_after(PATIENCE_S):
            for name in ("publishers", "publisher"):
                assert await site.programs[name].wait() == 0, f"see {name}.log"
        with suppress(trio.TooSlowError):  # The rules name the jobs that are missing.
            await until(self._is_settled, PATIENCE_S, every_s=0.5)
        return await self._history()

    async def _watch_programs(self) -> None:
        """Fail if an application exits before the publishers are told to."""
        while not (self._site.folder / "stop").exists():
            for name, process in self._site.programs.items():
                assert process.returncode is None, f"{name} has exited; see {name}.log"
            await trio.sleep(0.5)

    async def _warm_up(self) -> None:
        """Wait until every consumer works, and every partition has been written to."""
        cell = self._site.cell
        partitions = cell.topics * cell.partitions_per_topic
        await until(lambda: len(self._writes.slowest) == partitions, PATIENCE_S)
        await until(lambda: {one.consumer for one in self._starts()} >= {*CONSUMERS}, PATIENCE_S)
        publishers = {"typescript", "kafka", *_FRAMEWORKS}
        folder = self._site.folder
        await until(
            lambda: {one.entrance for one in read_requests(folder)} >= publishers, PATIENCE_S
        )

    async def _restart(self, machine: Machine, number: int) -> None:
        await self._start_jobs(f"down-{number}", _WORKERS, _WITHIN)
        await self._start_jobs(f"stopping-{number}", (*_WORKERS, "webhook"), _WITHIN)
        self._touch(f"{machine.name}.stopping")
        self._site.slow_disk(is_on=not self._site.cell.fast_stop)
        await trio.sleep(0.2)  # Until the publishers have seen that file.
        signalled_ms = now_ms()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._touch_later, f"stopping-{number}")
            code = await machine.stop(timeout_s=PATIENCE_S)
            exited_ms = now_ms()
            (self._site.folder / f"{machine.name}.stopping").unlink()
            self._touch(f"down-{number}")
            self._site.slow_disk(is_on=True)
            await machine.start(PATIENCE_S)
            await self._until_in_sync(machine)
            self._restarts.append(Restart(machine.name, signalled_ms, exited_ms, now_ms(), code))

    async def _start_jobs(self, gate: str, consumers: Sequence[str], each: int) -> None:
        """Give consumers jobs that run until the gate's file exists, and wait for their starts."""
        topics = self._site.cell.python_topics
        jobs = []
        async with trio.open_nursery() as nursery:
            for consumer, number in product(consumers, range(each)):
                job = {"id": f"{consumer}.{gate}.{number}", "gate": gate}
                jobs.append(job["id"])
                if consumer in _FRAMEWORKS:
                    await self._enqueue(consumer, job)
                else:
                    tenant = topics[-1 - number * len(topics) // each]
                    topic = tenant if consumer == "python" else consumer
                    nursery.start_soon(self._writes.publish, topic, job)
        with suppress(trio.TooSlowError):  # The rules name a job that never starts.
            await until(lambda: {one.job for one in self._starts()} >= {*jobs}, PATIENCE_S, 0.3)

    async def _enqueue(self, framework: str, job: Job) -> None:
        began_ms = now_ms()
        job |= {"due_ms": began_ms, "only": framework}
        await enqueue(self._site.programs["producer"], [job])
        self._enqueued.append(Request(framework, job["id"], began_ms, now_ms(), ""))

    async def _until_in_sync(self, machine: Machine) -> None:
        pki = self._site.cluster.pki
        trust = ssl.create_default_context(cafile=pki.ca) if pki else False
        url = f"{'https' if pki else 'http'}://{machine.http}/in-sync"
        async with httpx.AsyncClient(verify=trust, trust_env=False, timeout=PATIENCE_S) as http:

            async def is_in_sync() -> bool:
                with suppress(httpx.TransportError):
                    return (await http.get(url)).is_success
                return False

            await until(is_in_sync, 5 * PATIENCE_S)

    async def _is_settled(self) -> bool:
        """Return whether every job is finished, after which none can start again."""
        for topic in (*OWN_TOPICS, *_FRAMEWORKS.values(), *self._site.cell.python_topics):
            if any(group.lag or group.unknown for group in await self._site.db.groups(topic)):
                return False
        return True

    async def _history(self) -> History:
        site = self._site
        starts = self._starts()
        # Only a framework can decode its events. A second copy would show as a second start.
        stored = Counter({start.job for start in starts if start.consumer in _FRAMEWORKS})
        for topic in (*OWN_TOPICS, *site.cell.python_topics):
            stored.update([event.json()["id"] async for event in site.db.replay(topic)])
        return History(
            is_cluster=site.cell.nodes > 1,
            restarts=self._restarts,
            requests=[*self._writes.requests, *self._enqueued, *read_requests(site.folder)],
            starts=starts,
            stored=stored,
            slowest=self._writes.slowest,
        )

    def _starts(self) -> list[Start]:
        return read_starts(self._site.folder)

    def _touch(self, name: str) -> None:
        (self._site.folder / name).touch()

    async def _touch_later(self, name: str) -> None:
        await trio.sleep(_INTO_STOP_S)
        self._touch(name)
