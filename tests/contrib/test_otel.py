"""Tracing against a real node, judged by the spans that the OpenTelemetry SDK exports."""

import asyncio

import pytest
import trio
from opentelemetry import baggage, context, propagate
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from chronosdb.client import (
    Client,
    Conflict,
    Event,
    NotFound,
    RetryLater,
    Worker,
    prepare_event,
    sync,
)
from chronosdb.client.sync import SyncClient
from chronosdb.contrib.otel import instrument, uninstrument
from tests.process.harness import NodeProcess


class Traces:
    def __init__(self) -> None:
        self.exporter = InMemorySpanExporter()
        self.provider = TracerProvider(shutdown_on_exit=False)
        self.provider.add_span_processor(SimpleSpanProcessor(self.exporter))
        self.span = self.provider.get_tracer("application").start_as_current_span

    def named(self, name: str):
        return [span for span in self.exporter.get_finished_spans() if span.name == name]


@pytest.fixture
def traces():
    traces = Traces()
    instrument(traces.provider)
    yield traces
    uninstrument()


@pytest.fixture
async def db(chronos_broker):
    async with chronos_broker.connect() as client:
        await client.create_topic("orders", max_attempts=2, backoff_ms=100)
        await client.create_topic("receipts")
        yield client


async def handle(db: Client, function, seconds: float = 1, **options) -> None:
    worker = Worker()
    worker.handler("orders", group="billing", **options)(function)
    async with worker.running(db):
        await trio.sleep(seconds)


async def nothing(event) -> None:
    pass


def linked(span) -> list[int]:
    return [link.context.span_id for link in span.links]


@pytest.mark.soak
async def test_a_handler_starts_a_trace_that_links_to_its_producer(traces, db, chronos_broker):
    with traces.span("request") as request:
        await db.publish("orders", b"", message_id="7", after="30d")
    await chronos_broker.advance(days=30)
    with traces.span("the worker's whole life"):
        await handle(db, nothing)
    [send] = traces.named("send orders")
    [process] = traces.named("process orders")
    assert send.kind == SpanKind.PRODUCER
    assert process.kind == SpanKind.CONSUMER
    assert send.parent.span_id == request.context.span_id
    assert process.parent is None
    assert linked(process) == [send.context.span_id]
    both = {
        "messaging.system": "chronosdb",
        "messaging.destination.name": "orders",
        "messaging.destination.partition.id": "0",
        "messaging.message.id": "7",
        "messaging.chronosdb.schedule_ts": (await db.get("orders", "7")).schedule_ts,
    }
    assert send.attributes.items() > {**both, "messaging.operation.type": "send"}.items()
    assert process.attributes.items() > {**both, "messaging.operation.type": "process"}.items()
    assert process.attributes["messaging.consumer.group.name"] == "billing"


async def test_a_traced_retry_is_a_duplicate(traces, db):
    results = [await db.publish("orders", b"", message_id="7", meta={"a": 1}) for _ in range(2)]
    uninstrument()
    results.append(await db.publish("orders", b"", message_id="7", meta={"a": 1}))
    assert [result.duplicate for result in results] == [False, True, True]
    spans = traces.named("send orders")
    assert [span.attributes["messaging.chronosdb.duplicate"] for span in spans] == [False, True]
    with pytest.raises(Conflict):
        await db.publish("orders", b"", message_id="7", meta={"a": 2})


async def test_a_traced_retry_in_a_transaction_makes_no_dead_letter(traces, db):
    for _ in range(2):
        with traces.span("request"):
            async with db.transaction() as tx:
                tx.publish("orders", b"", message_id="7", after=60)
    await trio.sleep(1)
    assert await db.count_pending("orders") == 1
    assert [letter async for letter in db.dlq.list("orders")] == []


async def test_a_batch_and_a_replacement_have_one_span_each(traces, db):
    await db.publish_many("orders", [Event(payload=b"")] * 3)
    await db.publish("orders", b"", message_id="7", replace=True)
    await db.publish_many("orders", [])
    await handle(db, nothing)
    batch, single = traces.named("send orders")
    assert batch.attributes["messaging.batch.message_count"] == 3
    assert "messaging.batch.message_count" not in single.attributes
    expected = [[batch.context.span_id]] * 3 + [[single.context.span_id]]
    assert [linked(span) for span in traces.named("process orders")] == expected


async def test_deferred_events_link_to_the_span_that_made_them(traces, db):
    async with db.publisher("orders") as publisher:
        for _ in range(2):
            with traces.span("request"):
                await publisher.send(b"")
    with traces.span("request"):
        async with db.transaction() as tx:
            tx.publish("orders", b"")
    assert traces.named("send orders") == []
    with traces.span("request"):
        event = prepare_event("orders", b"")
    await db.publish_many("orders", [event])
    await handle(db, nothing)
    expected = [[span.context.span_id] for span in traces.named("request")]
    assert [linked(span) for span in traces.named("process orders")] == expected


async def test_a_def_handler_passes_its_span_and_baggage_on(traces, db):
    def bill(db: SyncClient):
        db.publish("receipts", baggage.get_baggage("tenant"), message_id="r")

    token = context.attach(baggage.set_baggage("tenant", "acme"))
    await db.publish("orders", b"")
    context.detach(token)
    await handle(db, bill)
    [process] = traces.named("process orders")
    [send] = traces.named("send receipts")
    assert send.parent.span_id == process.context.span_id
    receipt = await db.get("receipts", "r")
    assert receipt.payload == b"acme"
    assert receipt.meta["baggage"] == "tenant=acme"


@pytest.mark.usefixtures("traces")
async def test_baggage_stays_home_if_the_application_does_not_propagate_it(db, monkeypatch):
    monkeypatch.setattr(propagate, "get_global_textmap", TraceContextTextMapPropagator)
    token = context.attach(baggage.set_baggage("tenant", "acme"))
    await db.publish("orders", b"", message_id="7")
    context.detach(token)
    assert list((await db.get("orders", "7")).meta) == ["traceparent"]


async def test_failures_are_recorded(traces, db):
    async def fail(event):
        await trio.sleep(0 if event.attempt == 1 else 60)
        raise KeyError("card")

    with pytest.raises(NotFound):
        await db.publish("nowhere", b"")
    await db.publish("orders", b"")
    await handle(db, fail, seconds=5, timeout=1)
    spans = traces.named("send nowhere") + traces.named("process orders")
    assert {span.status.status_code for span in spans} == {StatusCode.ERROR}
    kinds = [span.attributes["error.type"] for span in spans]
    assert kinds == ["chronosdb.wire.errors.NotFound", "KeyError", "TimeoutError"]


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (RetryLater(60), StatusCode.UNSET),
        (SystemExit(), StatusCode.ERROR),
        (asyncio.CancelledError(), StatusCode.ERROR),
    ],
)
async def test_a_span_has_the_workers_verdict(traces, db, error, status):
    async def fail(_event):
        raise error

    await db.publish("orders", b"")
    await handle(db, fail)
    assert {span.status.status_code for span in traces.named("process orders")} == {status}


async def test_a_call_that_a_shutdown_interrupts_is_no_error(traces, db):
    async def hang(_event):
        await trio.sleep_forever()

    await db.publish("orders", b"")
    await handle(db, hang)
    assert [span.status.status_code for span in traces.named("process orders")] == [
        StatusCode.UNSET
    ]


@pytest.mark.parametrize("meta", [{"traceparent": 7}, {"traceparent": "x"}, {"a": "x" * 65_500}])
async def test_odd_or_full_headers_are_delivered_unchanged(traces, db, meta):
    await db.publish("orders", b"", message_id="7", meta=meta)
    await handle(db, nothing)
    [process] = traces.named("process orders")
    assert linked(process) == []
    assert process.status.is_ok is True
    assert (await db.get("orders", "7")).meta == meta


async def test_instrumenting_twice_makes_each_span_once(traces, db):
    instrument(traces.provider)
    await db.publish("orders", b"")
    await handle(db, nothing)
    assert len(traces.exporter.get_finished_spans()) == 2


async def test_the_blocking_client_publishes_in_its_callers_trace(traces, tmp_path):
    def publish(address: str) -> list[str]:
        with sync.connect(address) as db, traces.span("request"):
            db.create_topic("orders")
            # The first runs on the event loop, and the second in this thread.
            results = [db.publish("orders", b""), db.publish("orders", b"")]
            results += db.publish_many("orders", [Event(payload=b"")])
            with db.publisher("orders") as publisher:
                results.append(publisher.send(b"").result())
            return [db.get("orders", one.message_id).meta["traceparent"] for one in results]

    async with NodeProcess(tmp_path / "data", tmp_path / "log", ("--http", "off")) as node:
        await node.start()
        headers = await trio.to_thread.run_sync(publish, node.address)
    [request] = traces.named("request")
    sends = traces.named("send orders")
    assert [span.parent.span_id for span in sends] == [request.context.span_id] * 3
    expected = [span.context.span_id for span in [*sends, request]]
    assert [int(header.split("-")[2], 16) for header in headers] == expected
