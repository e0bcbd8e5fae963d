"""`chronos bench`: measure the throughput and lateness of a running node.

The benchmark publishes to a temporary topic and consumes it through the public client.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from itertools import repeat
from typing import Any, Final

import anyio
import click

from chronosdb.client import Client, DeliveryBatch, NotFound
from chronosdb.client.cli.bench_stats import Round, Spread, spreads
from chronosdb.client.cli.context import App, Command, pass_app
from chronosdb.client.cli.exits import Exit, Failure
from chronosdb.client.cli.output import Advance, counted
from chronosdb.client.cli.values import Size, format_bytes, parsed_by
from chronosdb.client.runtime.seams import Seams
from chronosdb.wire import Event
from chronosdb.wire.limits import MAX_BATCH_EVENTS, MAX_PAYLOAD_BYTES
from chronosdb.wire.units import format_duration, parse_duration_ms

#: Number of concurrent publish requests.
_CALLERS: Final = 8
_CREDITS: Final = 20_000
_BATCH_EVENTS: Final = 1000
_GROUP: Final = "bench"
#: An event counts as missing if it has not arrived this long after its delay.
_DELIVERY_TIMEOUT_S: Final = 30
_CLEAN_UP_S: Final = 10


@dataclass(frozen=True, slots=True)
class Load:
    """The workload parameters of a benchmark."""

    events: int
    payload: bytes
    batch: int
    delay_ms: int
    rounds: int


@click.command(cls=Command)
@click.option(
    "--events",
    type=click.IntRange(1, 10_000_000),
    default=100_000,
    show_default=True,
    help="Number of events per round.",
)
@click.option(
    "--size",
    type=Size(0, MAX_PAYLOAD_BYTES),
    default=256,
    show_default=True,
    help="Payload size in bytes.",
)
@click.option(
    "--batch",
    type=click.IntRange(1, MAX_BATCH_EVENTS),
    default=1000,
    show_default=True,
    help=f"Events per publish request; {_CALLERS} requests run concurrently.",
)
@click.option(
    "--delay",
    "delay_ms",
    metavar="DURATION",
    default="0s",
    show_default=True,
    callback=parsed_by(parse_duration_ms),
    help="Time from publishing an event until it is due. To measure publishing and delivery"
    " separately, make it longer than one round takes to publish.",
)
@click.option(
    "--rounds",
    type=click.IntRange(1, 1000),
    default=3,
    show_default=True,
    help="Number of benchmark rounds.",
)
@click.option(
    "--topic", "name", help="Topic to create; it must not exist.  [default: bench-RANDOM]"
)
@click.option("--keep", is_flag=True, help="Keep the topic and its events afterwards.")
@pass_app
def bench(
    app: App,
    *,
    events: int,
    size: int,
    batch: int,
    delay_ms: int,
    rounds: int,
    name: str | None,
    keep: bool,
) -> None:
    """Measure throughput and lateness on a temporary topic.

    The publish rate counts events acknowledged as durable. The delivery rate counts events received
    and acked, starting at the first due time. Lateness is the time from an event's due time until
    the node sends it, on the node's clock. This client, the network and other load affect the
    results.
    """
    seams = Seams()
    topic = name or f"bench-{seams.random_bytes(4).hex()}"
    load = Load(events, seams.random_bytes(size), batch, delay_ms, rounds)

    async def measure(db: Client) -> list[Round]:
        async with _temporary_topic(db, topic, keep=keep):
            with app.output.progress(f"bench {topic}", rounds * events * max(size, 1)) as advance:
                return await Bench(db, topic, load, advance).run()

    _report(app, topic, load, app.run(measure))


@dataclass(slots=True)
class Bench:
    """A benchmark that publishes events and consumes them, repeated for several rounds.

    It uses one partition and one consumer.
    """

    db: Client
    topic: str
    load: Load
    advance: Advance
    #: The current round.
    _round: Round = field(init=False)

    async def run(self) -> list[Round]:
        """Run all rounds and return their results.

        Raises:
            Failure: an event was missing or delivered early.
        """
        done: list[Round] = []
        # Subscribe before publishing, so that joining the group does not count as lateness.
        async with self.db.consume(self.topic, group=_GROUP, credits=_CREDITS) as events:
            batches = events.batches(_BATCH_EVENTS)
            for number in range(self.load.rounds):
                self._round = Round(self.load.events, number * self.load.events)
                started_s = anyio.current_time()
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(self._publish)
                    await self._receive(batches)
                    due_s = started_s + self.load.delay_ms / 1000
                    self._round.deliver_s = max(anyio.current_time() - due_s, 1e-6)
                done.append(self._round)
        return done

    async def _publish(self) -> None:
        started_s = anyio.current_time()
        whole, rest = divmod(self.load.events, self.load.batch)
        sizes = iter([*repeat(self.load.batch, whole), *([rest] if rest else [])])

        async def caller() -> None:
            for count in sizes:
                await self.db.publish_many(self.topic, self._events(count))

        async with anyio.create_task_group() as callers:
            for _ in range(_CALLERS):
                callers.start_soon(caller)
        self._round.publish_s = max(anyio.current_time() - started_s, 1e-6)

    def _events(self, count: int) -> list[Event]:
        delay_ms = self.load.delay_ms
        due_ms = Seams().now_ms() + delay_ms if delay_ms else None
        return [Event(payload=self.load.payload, schedule_ts=due_ms, relative=True)] * count

    async def _receive(self, batches: AsyncIterator[DeliveryBatch]) -> None:
        one = self._round
        size = max(len(self.load.payload), 1)
        while one.missing:
            batch = None
            with anyio.move_on_after(self.load.delay_ms / 1000 + _DELIVERY_TIMEOUT_S):
                batch = await anext(batches)
            if batch is None:
                raise Failure(
                    f"{counted(one.missing, 'event')} did not arrive; check `chronos cluster"
                    " status`"
                )
            for event in batch:
                one.received(event.offset, event.lateness_ms)
            await batch.ack()
            self.advance(len(batch) * size, counted(one.events - one.missing, "event"))
        if one.early:
            raise Failure(f"{counted(one.early, 'event')} arrived early; please report this bug")


@asynccontextmanager
async def _temporary_topic(db: Client, name: str, *, keep: bool) -> AsyncIterator[None]:
    """Create a new topic and, unless `keep` is set, delete it on exit, even after an error."""
    try:
        await db.topic(name)
    except NotFound:
        await db.create_topic(name)
    else:
        raise Failure(f'topic "{name}" already exists; choose another --topic', Exit.CONFLICT)
    try:
        yield
    finally:
        if not keep:
            with anyio.move_on_after(_CLEAN_UP_S, shield=True):
                await db.delete_topic(name)


def _report(app: App, topic: str, load: Load, rounds: list[Round]) -> None:
    figures = [one.figures() for one in rounds]
    over_all = spreads(figures)
    repeated = sum(one.repeated for one in rounds)
    if app.json:
        details: dict[str, Any] = {
            "topic": topic,
            "events": load.events,
            "size": len(load.payload),
            "batch": load.batch,
            "delay_ms": load.delay_ms,
            "rounds": figures,
            **{kind: {n: getattr(s, kind) for n, s in over_all.items()} for kind in Spread._fields},
            "repeated": repeated,
            "early": 0,
        }
        app.output.json(details)
        return
    due = f"due {format_duration(load.delay_ms)} later" if load.delay_ms else "due immediately"
    size = format_bytes(len(load.payload))
    events = f"{counted(load.events, 'event')} of {size}, {load.batch:,} per request"
    app.output.text([f"{counted(len(rounds), 'round')}: {events}, {due}; none early"])
    if repeated:
        app.output.text([f"{counted(repeated, 'event')} delivered more than once"])
    rows = [(name.replace("_", " "), *map(_shown, spread)) for name, spread in over_all.items()]
    app.output.table(("figure", *Spread._fields), rows)


def _shown(value: float) -> str:
    return f"{value:,.0f}"
