"""The publish hook and the worker middleware that make spans."""

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final

from opentelemetry import context, propagate, trace
from opentelemetry.baggage.propagation import W3CBaggagePropagator
from opentelemetry.trace import Link, Span, SpanKind, StatusCode, Tracer, TracerProvider
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from chronosdb.client import Job, Publication, add_publish_hook, add_worker_middleware
from chronosdb.contrib.otel import attributes as names

# The application's own propagators are not used. Deduplication ignores only the W3C headers, so
# any others would turn a traced retry into a conflict.
_TRACE: Final = TraceContextTextMapPropagator()
_BAGGAGE: Final = W3CBaggagePropagator()

_removers: Final[list[Callable[[], None]]] = []


def instrument(tracer_provider: TracerProvider | None = None) -> None:
    """Trace the publishes of all clients, and the handlers of workers that start from now on.

    Calling it again replaces the earlier call. The default provider is the global one.
    """
    uninstrument()
    tracing = _Tracing(trace.get_tracer("chronosdb", tracer_provider=tracer_provider))
    _removers.extend([add_publish_hook(tracing.send), add_worker_middleware(tracing.process)])


def uninstrument() -> None:
    """Undo `instrument`. Running workers stay traced."""
    while _removers:
        _removers.pop()()


def _unless_cancelled(error: BaseException) -> BaseException | None:
    return error if isinstance(error, Exception) else None


class _Tracing:
    def __init__(self, tracer: Tracer) -> None:
        self._tracer = tracer

    @contextmanager
    def send(self, publication: Publication) -> Iterator[None]:
        """Make one span for a publish call, and add its context to the events' headers.

        A deferred event gets no span of its own, only the context of its caller.
        """
        if publication.deferred:
            publication.add_headers(_current_headers())
            yield
            return
        events = publication.events
        attributes = dict[str, str | int]()
        if len(events) > 1:
            attributes[names.BATCH_SIZE] = len(events)
        else:
            if events[0].message_id is not None:
                attributes[names.MESSAGE_ID] = events[0].message_id
            if events[0].schedule_ts is not None:
                attributes[names.DUE_MS] = events[0].schedule_ts
        with self._span("send", publication.topic, SpanKind.PRODUCER, attributes) as span:
            publication.add_headers(_current_headers())
            yield
            if len(events) == 1:
                [result] = publication.results
                span.set_attribute(names.MESSAGE_ID, result.message_id)
                span.set_attribute(names.PARTITION, str(result.partition))
                span.set_attribute(names.DUPLICATE, result.duplicate)

    async def process(self, job: Job, call_next: Callable[[], Awaitable[object]]) -> None:
        """Run a handler in a new trace, with the producer's baggage and a link to its span.

        If the span were the producer's child, that trace would last as long as the event's delay.
        """
        event = job.event
        headers = {name: value for name, value in event.meta.items() if isinstance(value, str)}
        producer = trace.get_current_span(_TRACE.extract(headers)).get_span_context()
        attributes: dict[str, str | int] = {
            names.GROUP: job.group,
            names.PARTITION: str(event.partition),
            names.MESSAGE_ID: event.message_id,
            names.DUE_MS: event.schedule_ts,
            names.ATTEMPT: event.attempt,
            names.LATENESS_MS: event.lateness_ms,
        }
        links = [Link(producer)] if producer.is_valid else []
        token = context.attach(
            _BAGGAGE.extract(headers if _has_baggage() else {}, context.Context())
        )
        try:
            with self._span(
                "process", job.topic, SpanKind.CONSUMER, attributes, links, judge=job.failure
            ):
                await call_next()
        finally:
            context.detach(token)

    @contextmanager
    def _span(
        self,
        operation: str,
        topic: str,
        kind: SpanKind,
        attributes: Mapping[str, str | int],
        links: Sequence[Link] = (),
        *,
        judge: Callable[[BaseException], BaseException | None] = _unless_cancelled,
    ) -> Iterator[Span]:
        common = {
            names.SYSTEM: "chronosdb",
            names.OPERATION_NAME: operation,
            names.OPERATION_TYPE: operation,
            names.TOPIC: topic,
        }
        with self._tracer.start_as_current_span(
            f"{operation} {topic}",
            kind=kind,
            attributes={**common, **attributes},
            links=links,
            record_exception=False,
            set_status_on_exception=False,
        ) as span:
            try:
                yield span
            except BaseException as error:
                if (failure := judge(error)) is not None:
                    _mark_failed(span, failure)
                raise


def describe_call(function: str, error: BaseException | None) -> None:
    """Record in the current span which function a handler calls, and an error that it caught."""
    span = trace.get_current_span()
    span.set_attribute(names.FUNCTION, function)
    if error is not None:
        _mark_failed(span, error)


def _mark_failed(span: Span, error: BaseException) -> None:
    span.set_attribute(names.ERROR_TYPE, _type_name(error))
    span.record_exception(error)
    span.set_status(StatusCode.ERROR, f"{type(error).__name__}: {error}")


def _type_name(error: BaseException) -> str:
    return f"{type(error).__module__}.{type(error).__qualname__}".removeprefix("builtins.")


def _current_headers() -> dict[str, str]:
    headers: dict[str, str] = {}
    _TRACE.inject(headers)
    if _has_baggage():
        _BAGGAGE.inject(headers)
    return headers


def _has_baggage() -> bool:
    """Return whether the application propagates baggage, which OTEL_PROPAGATORS can turn off."""
    return "baggage" in propagate.get_global_textmap().fields
