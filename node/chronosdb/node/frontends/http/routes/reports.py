"""Endpoints with which a worker tells how far its jobs are, and how they have ended."""

from typing import Any, Final, Literal

from msgspec import Raw, field
from msgspec.structs import astuple

from chronosdb.client.consuming.outcomes import ending
from chronosdb.common.json_payload import check_json_text
from chronosdb.node.api.access import Action
from chronosdb.node.frontends.http.call import Call, each
from chronosdb.node.frontends.http.endpoint import Routes
from chronosdb.node.frontends.http.models import Name, compact_json
from chronosdb.node.frontends.http.receipts import decode_receipts
from chronosdb.node.frontends.http.routes.consuming import Receipts, WorkerName
from chronosdb.node.frontends.http.routes.groups import GROUP
from chronosdb.wire import limits
from chronosdb.wire import messages as m
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.messages.reports import MAX_REPORTED

routes: Final = Routes("Consuming")


class JobReport(Receipts):
    """How jobs have ended. Only a success has a `result`, and only another ending has an error."""

    status: Literal[
        "succeeded", "failed", "retried", "ignored", "cancelled", "terminated", "expired"
    ]
    result: Raw = field(default_factory=Raw)
    reason: str = ""
    error_type: str = ""
    error_place: str = ""
    traceback: str = ""


class JobProgress(Receipts):
    """How far running jobs are."""

    progress: Raw


@routes.post(GROUP + "/report")
async def report(call: Call, topic: Name, group: Name, body: JobReport) -> None:
    """Acknowledge events, and record in the same commit how their jobs have ended."""
    result = compact_json("result", body.result or b"null")
    result = "" if result == "null" else result
    check_json_text("the result", result, limits.MAX_RESULT_BYTES)
    if result and len(body.receipts) > 1:
        raise InvalidArgument("a result belongs to one job: give one receipt")
    texts = body.error_type, body.error_place, body.traceback
    if body.status == "succeeded" and (body.reason or any(texts)):
        raise InvalidArgument('a reason or an error needs another status than "succeeded"')
    if body.status != "succeeded" and result:
        raise InvalidArgument('a result needs the status "succeeded"')
    how = ending(body.status, body.reason, m.ErrorTrace(*texts) if any(texts) else None)
    await _send(call, topic, group, body, **how._replace(result_json=result)._asdict())


@routes.post(GROUP + "/progress")
async def set_progress(call: Call, topic: Name, group: Name, body: JobProgress) -> None:
    """Show a value in the stories of running jobs, until their leases or their leader's term end."""
    progress = compact_json("progress", body.progress)
    check_json_text("progress", progress, limits.MAX_PROGRESS_BYTES)
    await _send(call, topic, group, body, ended_as="running", progress_json=progress)


async def _send(call: Call, topic: str, group: str, body: Receipts, **fields: Any) -> None:
    """Report each receipt's attempt with these fields of a `Reported`."""
    call.require(Action.CONSUME, topic, group)
    leases = decode_receipts(topic, group, body.receipts)
    worker = m.Reporter(*astuple((body.worker or WorkerName("", 0)).info()))

    async def send(index: int) -> None:
        by_generation: dict[int, list[m.Reported]] = {}
        for position, attempt, generation in leases[index]:
            by_generation.setdefault(generation, []).append(
                m.Reported(
                    position, attempt, started_ms=0, duration_ms=None, is_exact=False, **fields
                )
            )
        for generation, attempts in by_generation.items():
            for at in range(0, len(attempts), MAX_REPORTED):
                some = attempts[at : at + MAX_REPORTED]
                request = m.ReportJobs(0, topic, index, group, generation, worker, some)
                done = await call.retry(call.session.on_leader, request)
                call.warning = done.warning or call.warning

    await each(leases, send)
