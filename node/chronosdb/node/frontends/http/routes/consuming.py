"""Endpoints that pull events and then ack, nack, release or extend them, each on any node."""

from typing import Annotated, Any, Final, TypeAlias

from msgspec import UNSET, Meta, UnsetType

from chronosdb.common.advice import SEE_STATUS
from chronosdb.common.arguments import span_ms
from chronosdb.node.api.access import Action
from chronosdb.node.api.operations.stateless import (
    MAX_PULL_EVENTS,
    MAX_WAIT_MS,
    ExtendLeases,
    LeasesLost,
    Pull,
    PullMode,
    Serial,
    SettleLeases,
    Verdict,
    WatchLeases,
)
from chronosdb.node.frontends.http.call import Call, each
from chronosdb.node.frontends.http.endpoint import Routes
from chronosdb.node.frontends.http.models import (
    BareEvent,
    Duration,
    Input,
    Name,
    Output,
    Time,
    column_fields,
    event_fields,
)
from chronosdb.node.frontends.http.receipts import Decoded, decode_receipts, encode_receipts
from chronosdb.node.frontends.http.routes.groups import GROUP, group_position
from chronosdb.wire import EventBatch, limits
from chronosdb.wire.errors import (
    InvalidArgument,
    LeaseLost,
    Overloaded,
)
from chronosdb.wire.messages import DeliverSuspects, WorkerInfo
from chronosdb.wire.traces import bounded_reason, bounded_trace

routes: Final = Routes("Consuming")

_Label: TypeAlias = Annotated[str, Meta(max_length=limits.MAX_LABEL_CHARS)]
_Number: TypeAlias = Annotated[int, Meta(ge=0, lt=2**53)]
_Receipts: TypeAlias = Annotated[list[str], Meta(max_length=MAX_PULL_EVENTS)]


class WorkerName(Input):
    """The process that handles events, as their stories show it."""

    host: _Label
    pid: Annotated[int, Meta(ge=0, lt=2**32)]
    client: Annotated[str, Meta(max_length=limits.MAX_CLIENT_NAME_CHARS)] | None = None
    member: Annotated[str, Meta(max_length=limits.MAX_MEMBER_CHARS)] | None = None
    cooperative: bool | None = None

    def info(self) -> WorkerInfo:
        """Return the name as nodes exchange it."""
        return WorkerInfo(self.client or "http", self.member or "", self.host, self.pid)


class PullOptions(Input):
    """The most events to lease, and how long to wait for the first (at most 60 s).

    `mode` (default "shared") and `start` ("earliest", "latest" or a time) apply to a new group.
    """

    limit: Annotated[int, Meta(ge=1, le=MAX_PULL_EVENTS)] = 1
    wait: Duration = 0
    mode: PullMode | None = None
    start: Time = "earliest"
    worker: WorkerName | None = None
    serial: _Number = 0
    received: _Number | None = None
    acks: _Receipts | None = None


class Departure(Input):
    """A worker that stops, with the `serial` and `received` that its next pull would have."""

    worker: WorkerName
    serial: _Number
    received: _Number


class Delivery(BareEvent):
    """A leased event. It is delivered again unless `receipt` is acked within `lease_ms`."""

    receipt: str
    attempt: int
    position: int
    lease_ms: int
    suspicion: int | UnsetType = UNSET
    sent_ts: int | UnsetType = UNSET
    alone_ms: int | UnsetType = UNSET


class Deliveries(Output):
    """The leased events; none if the wait ended first."""

    events: list[Delivery]
    unreachable: list[int] | UnsetType = UNSET


class Receipts(Input, kw_only=True):
    """The receipts of pulled events."""

    receipts: _Receipts
    worker: WorkerName | None = None


class Leases(Receipts, kw_only=True):
    """The receipts of events that the caller still holds."""


class Nack(Leases):
    """Failed deliveries. `delay` replaces the topic's backoff; `dead_letter` ends the retries.

    If `counts` is false, the attempt does not count towards the topic's `max_attempts`.
    Failures are grouped by `error_type` and `error_place`. A long `traceback` loses its middle.
    """

    delay: Duration | None = None
    reason: str = ""
    dead_letter: bool = False
    counts: bool = True
    error_type: str = ""
    error_place: str = ""
    traceback: str = ""

    def __post_init__(self) -> None:
        if self.dead_letter and not self.counts:
            raise InvalidArgument('give only one of "dead_letter": true and "counts": false')


class Release(Leases):
    """Deliveries to hand back without a failure."""

    started: bool = False


class Extension(Leases):
    """Deliveries whose leases should last for at least `lease` from now.

    With `wait`, the node asks each leader once, and waits at most that long for it, or 3 s.
    """

    lease: Duration
    wait: Duration | None = None


class Stopping(Output):
    """The extended leases whose jobs are to stop. Release each once its work has ended."""

    stop: list[str]


class LeaseWatch(Input):
    """A worker that has leases, and how long to wait for news of them."""

    worker: WorkerName
    wait: Duration = 0


class RenewalInterval(Output):
    """How rarely a worker may extend its leases while its next watch is open."""

    interval_ms: int


@routes.post(GROUP + "/pull", timeout_s=MAX_WAIT_MS / 1000 + 30)
async def pull(call: Call, topic: Name, group: Name, body: PullOptions) -> Deliveries:
    """Lease due events, creating the group if necessary."""
    start = group_position("start", body.start, call.now_ms())
    wait_ms = span_ms("wait", body.wait, MAX_WAIT_MS)
    worker = _info(body.worker), bool(body.worker and body.worker.cooperative), _serial(body)
    request = Pull(topic, group, body.mode, start, body.limit, wait_ms, *worker)
    if body.acks:
        await _settle(call, topic, group, Receipts(receipts=body.acks), "ack")
    events = []
    missed: list[int] = []
    for frame in await call.retry(call.session.pull, request, on_missed=missed.extend):
        batch = EventBatch(frame.batch)
        attempts = frame.attempts.cast("H")
        levels = frame.suspicion if isinstance(frame, DeliverSuspects) else None
        alone_ms = frame.alone_ms if isinstance(frame, DeliverSuspects) else 0
        receipts = encode_receipts(topic, group, frame)
        for i, position in enumerate(frame.positions.cast("q")):
            events.append(
                Delivery(
                    **event_fields(batch, i) | column_fields(frame, i),
                    state="fired",
                    partition=frame.partition,
                    receipt=receipts[i],
                    attempt=attempts[i],
                    position=position,
                    lease_ms=frame.lease_ms,
                    suspicion=levels[i] if levels and levels[i] else UNSET,
                    sent_ts=frame.sent_ms,
                    alone_ms=alone_ms if alone_ms and levels and levels[i] > 1 else UNSET,
                )
            )
    return Deliveries(events, missed or UNSET)


@routes.post(GROUP + "/leave")
async def leave(call: Call, topic: Name, group: Name, body: Departure) -> None:
    """Give up a worker's open pull, and take back the events of responses that it did not get."""
    request = Pull(topic, group, None, "earliest", 0, 0, _info(body.worker), serial=_serial(body))
    await call.retry(call.session.pull, request)


@routes.post(GROUP + "/claim")
async def claim(call: Call, topic: Name, group: Name, body: Leases) -> None:
    """Mark events that have a `suspicion` as started. Do not start those in `details.lost`."""
    await _settle(call, topic, group, body, "extend", claims=True)


@routes.post(GROUP + "/ack")
async def ack(call: Call, topic: Name, group: Name, body: Receipts) -> None:
    """Acknowledge events durably. A repeated or late ack succeeds too."""
    await _settle(call, topic, group, body, "ack")


@routes.post(GROUP + "/nack")
async def nack(call: Call, topic: Name, group: Name, body: Nack) -> None:
    """Report failed deliveries, so that the events are retried or become dead letters."""
    ms = None if body.delay is None else span_ms("delay", body.delay, limits.MAX_DELAY_MS)
    verdict: Verdict = "dead_letter" if body.dead_letter else "nack"
    trace = bounded_trace(body.error_type, body.error_place, body.traceback)
    reason, error = bounded_reason(body.reason, trace)
    await _settle(
        call, topic, group, body, verdict, ms=ms, reason=reason, counts=body.counts, error=error
    )


@routes.post(GROUP + "/release")
async def release(call: Call, topic: Name, group: Name, body: Release) -> None:
    """Hand events back for delivery at once. This uses up no attempt, and records no failure."""
    cause = "interrupted" if body.started else "unstarted"
    await _settle(call, topic, group, body, "nack", ms=0, counts=False, release=cause)


@routes.post(GROUP + "/extend")
async def extend(call: Call, topic: Name, group: Name, body: Extension) -> Stopping | None:
    """Extend leases. The status is 409 if some have ended; `details.lost` lists their receipts.

    The status is 200 instead of 204 if some jobs are to stop. A 409 lists those in `details.stop`.
    With `wait`, a 503 that lists partitions in `details.unreachable` was applied to all others.
    """
    ms = span_ms("lease", body.lease, limits.MAX_EXTEND_MS)
    if body.wait is None:
        stopping = await _settle(call, topic, group, body, "extend", ms=ms)
    else:
        call.require(Action.CONSUME, topic, group)
        if not (wait_ms := span_ms("wait", body.wait, MAX_WAIT_MS)):
            raise InvalidArgument('wait must leave the leaders time to answer, such as "500ms"')
        parsed = decode_receipts(topic, group, body.receipts)
        leases = {index: list(some) for index, some in parsed.items()}
        cooperative = bool(body.worker and body.worker.cooperative)
        request = ExtendLeases(topic, group, leases, ms, _info(body.worker), cooperative, wait_ms)
        stopping = _conclude(parsed, await call.session.extend_leases(request))
    return Stopping(stopping) if stopping else None


@routes.post(GROUP + "/watch", timeout_s=MAX_WAIT_MS / 1000 + 30)
async def watch_leases(call: Call, topic: Name, group: Name, body: LeaseWatch) -> RenewalInterval:
    """Wait until an `extend` may have news for a worker: a stop, a reset or a change of leader."""
    wait_ms = span_ms("wait", body.wait, MAX_WAIT_MS)
    request = WatchLeases(topic, group, body.worker.info(), wait_ms)
    return RenewalInterval(await call.session.watch_leases(request))


async def _settle(
    call: Call,
    topic: str,
    group: str,
    body: Receipts,
    verdict: Verdict,
    *,
    ms: int | None = None,
    reason: str = "",
    **fields: Any,
) -> list[str]:
    """Send a `SettleLeases` with these `fields` to each partition; return the receipts to stop."""
    call.require(Action.CONSUME, topic, group)
    if body.worker is not None:
        fields |= {"worker": _info(body.worker), "cooperative": bool(body.worker.cooperative)}
    leases = decode_receipts(topic, group, body.receipts)
    results: dict[int, LeasesLost] = {}

    async def settle(index: int) -> None:
        request = SettleLeases(
            topic, group, index, list(leases[index]), verdict, ms, reason, **fields
        )
        if verdict == "extend" and request.cooperative:
            # Such a worker retries by itself, and must hear of an outage before its lease runs out.
            results[index] = await call.session.settle_leases(request)
        else:
            results[index] = await call.retry(call.session.settle_leases, request)

    await each(leases, settle)
    return _conclude(leases, results)


def _conclude(leases: Decoded, results: dict[int, LeasesLost]) -> list[str]:
    """Return the receipts to stop. Raise an error unless the request was applied to all leases."""
    lost = sorted(leases[index][one] for index in results for one in results[index].leases)
    stopping = sorted(leases[index][one] for index in results for one in results[index].stopping)
    details = {"lost": lost} | ({"stop": stopping} if stopping else {})
    if unreachable := sorted(leases.keys() - results.keys()):
        raise Overloaded(
            f"no leader answered for {len(unreachable)} of the partitions; the request was applied"
            f" to the others. Try again, or {SEE_STATUS}",
            details={"unreachable": unreachable, **details},
        )
    if lost:
        raise LeaseLost(
            f"{len(lost)} of the leases ended earlier, by an ack, a nack, the ack timeout, a"
            " group reset, a restore or the end of a failover's grace period; the request was"
            " applied to the others",
            details=details,
        )
    return stopping


def _serial(body: PullOptions | Departure) -> Serial | None:
    if not body.serial and body.received is None:
        return None
    if body.worker is None or not body.worker.member:
        raise InvalidArgument("serial needs a worker with a member, which is new at each start")
    if body.received is None or body.received >= body.serial:
        raise InvalidArgument("give serial with a lower received; the first pull has 1 and 0")
    return Serial(body.serial, body.received)


def _info(name: WorkerName | None) -> WorkerInfo | None:
    return None if name is None else name.info()
