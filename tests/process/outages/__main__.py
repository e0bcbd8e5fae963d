"""Let every kind of consumer meet every kind of outage, on real processes."""

import shutil
import sys
import tempfile
from collections.abc import Iterator, Sequence
from itertools import product
from pathlib import Path
from typing import Final

import click
import trio

from chronosdb.client import ChronosError
from tests.process.harness import now_ms
from tests.process.outages.faults import AFTER_LOST_LEASE, FAULTS, Fault
from tests.process.outages.records import Job
from tests.process.outages.stage import CONSUMERS, Site, running_site
from tests.support.waiting import until

_SETTINGS: Final = ("defaults", "recommended")
#: Enough jobs of each sort to reach all three partitions, as a rule.
_JOBS: Final = 6
#: The longest wait for something that must happen. It only has to tell slow from stuck.
_PATIENCE_S: Final = 120.0
#: The time that publishing a round's timed jobs may take before they come due.
_LEAD_MS: Final = 4000


class _Round:
    """One fault, with jobs that run through it, end in it, or come due in it."""

    def __init__(self, site: Site, name: str) -> None:
        self.problems: list[str] = []
        self._site = site
        self._name = name
        self._fault: Fault = FAULTS[name]
        self._repeats = self._fault.repeats
        self._jobs: list[Job] = []
        self._lost_leases = site.lost_leases()

    async def play(self) -> None:
        site = self._site
        running = await self._publish("ends-within", now_ms(), is_gated=True)
        running += await self._publish("ends-after", now_ms(), is_gated=True)
        await self._expect(running, CONSUMERS, "before the fault")
        timed = await self._publish("due-within", now_ms() + _LEAD_MS, is_gated=False)
        async with self._fault.inject(site):
            await trio.sleep(1)
            site.open_gate(f"{self._name}.ends-within")
            await trio.sleep(self._fault.seconds - 1)
            await self._expect(timed, self._fault.served, "while the fault lasted")
        await self._wait_until_well()
        site.open_gate(f"{self._name}.ends-after")
        await self._publish("due-after", now_ms(), is_gated=False)
        await self._expect(self._jobs, CONSUMERS, "after the fault")
        await self._wait_for_acks()

    def report(self) -> Iterator[str]:
        """Judge the starts, and describe the repeats that are permitted."""
        starts = self._site.starts()
        if self._site.lost_leases() > self._lost_leases:
            self._repeats |= AFTER_LOST_LEASE
        for consumer in CONSUMERS:
            times = [(job, starts.get((consumer, job["id"]), [])) for job in self._jobs]
            if early := [job["id"] for job, own in times if own and own[0] < job["due_ms"]]:
                self.problems.append(f"{consumer} started {early} early")
            if repeated := [job["id"] for job, own in times if len(own) > 1]:
                if cause := self._repeats.get(consumer):
                    yield f"{consumer} repeated {len(repeated)} jobs: {cause}"
                else:
                    self.problems.append(f"{consumer} started {repeated} again")

    async def _publish(self, sort: str, due_ms: int, *, is_gated: bool) -> list[Job]:
        name = f"{self._name}.{sort}"
        gate = name if is_gated else None
        jobs = [{"id": f"{name}.{n}", "due_ms": due_ms, "gate": gate} for n in range(_JOBS)]
        await self._site.publish(jobs)
        self._jobs += jobs
        return jobs

    async def _expect(self, jobs: list[Job], consumers: Sequence[str], when: str) -> None:
        missing = set(product(consumers, [job["id"] for job in jobs]))
        with trio.move_on_after(_PATIENCE_S):
            while missing := missing - self._site.starts().keys():  # noqa: ASYNC110
                await trio.sleep(0.2)
        if missing:
            self.problems.append(f"not started {when}: {sorted(missing)}")

    async def _wait_until_well(self) -> None:
        await until(self._is_well, _PATIENCE_S, every_s=0.5)

    async def _is_well(self) -> bool:
        try:
            status = await self._site.db.cluster.status()
        except ChronosError:
            return False
        is_whole = all(node.state == "alive" for node in status.nodes)
        return is_whole and not (status.leaderless or status.behind)

    async def _wait_for_acks(self) -> None:
        """Wait until every job is settled, after which none can start again."""
        db = self._site.db
        topics = "python", "typescript", "webhook", "kafka", "celery", "django.default"
        behind = list(topics)
        with trio.move_on_after(_PATIENCE_S):
            while behind := [  # noqa: ASYNC110
                name for name in topics if any(one.lag for one in await db.groups(name))
            ]:
                await trio.sleep(0.5)
        if behind:
            self.problems.append(f"the groups of {behind} have unsettled jobs")


async def _play(folder: Path, settings: str, faults: Sequence[str]) -> bool:
    is_recommended = settings == "recommended"
    async with running_site(folder / settings, is_recommended=is_recommended) as site:
        has_passed = True
        for name in faults:
            await site.db.cluster.rebalance()  # So that n1 leads again.
            began_s = trio.current_time()
            one = _Round(site, name)
            await one.play()
            notes = list(one.report())
            verdict = "FAILED" if one.problems else "passed"
            click.echo(f"{settings}, {name}: {verdict} in {trio.current_time() - began_s:.0f} s")
            for line in (*one.problems, *notes):
                click.echo(f"  {line}")
            has_passed &= not one.problems
        return has_passed


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--fault", "faults", multiple=True, type=click.Choice(FAULTS), help="Default: all.")
@click.option("--settings", multiple=True, type=click.Choice(_SETTINGS), help="Default: both.")
@click.option("--share", type=int, help="Run only one fault with one kind of settings, by number.")
def main(faults: Sequence[str], settings: Sequence[str], share: int | None) -> None:
    """Run Python, TypeScript, Celery, Django, a webhook and a Kafka consumer through outages.

    No job may be lost, early or stuck, and a second start needs a cause that the fault permits.
    """
    faults = faults or list(FAULTS)
    settings = settings or _SETTINGS
    if share is not None:
        cells = list(product(settings, faults))
        own_settings, fault = cells[share % len(cells)]
        settings = [own_settings]
        faults = [fault]
    folder = Path(tempfile.mkdtemp(prefix="outages-"))
    click.echo(f"the logs are in {folder}, and stay there after a failure")
    if not all([trio.run(_play, folder, one, faults) for one in settings]):  # noqa: C419 - run all
        sys.exit(1)
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
