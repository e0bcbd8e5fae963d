"""The requests that change the events of one id, or cancel many events."""

from functools import partial

from chronosdb.node.api.access import Action
from chronosdb.node.api.backend import Backend
from chronosdb.node.api.leader_requests import on_leader
from chronosdb.node.broker.router import CLIENT, await_callback_in_time
from chronosdb.node.fired.stories import ids_at
from chronosdb.node.partition.partition import Partition
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.wire import messages as m
from chronosdb.wire.batch import NOW
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.limits import MAX_TIME_MS
from chronosdb.wire.routing import Outcome


def check_change(request: m.ChangeEvent) -> None:
    """Raise InvalidArgument for a change whose fields contradict each other."""
    selector = request.selector
    selector.check_one_id()
    if request.group is not None:
        if (request.due_ms, selector.reach) != (NOW, "retries") or selector.offset is None:
            raise InvalidArgument("a change in one group makes the retry at an offset due now")
    elif request.due_ms is not None and selector.reach != "pending":
        raise InvalidArgument("only a pending event can be rescheduled")
    if request.due_ms is not None and request.due_ms > MAX_TIME_MS:
        raise InvalidArgument(
            f"schedule_ts {request.due_ms} is after {MAX_TIME_MS} ms, the latest allowed"
        )


@on_leader(
    "change_event",
    m.ChangeEvent,
    Action.CHANGE,
    CLIENT,
    audited=lambda one: one.selector.offset is not None or one.selector.reach == "running",
    check=check_change,
    is_long=lambda one: not one.is_plain,
)
async def _change(backend: Backend, leader: Partition, request: m.ChangeEvent) -> m.Changed:
    return m.Changed(NO_REQUEST, await _outcome(backend, leader, request))


async def _outcome(backend: Backend, leader: Partition, request: m.ChangeEvent) -> Outcome:
    selector = request.selector
    message_id = selector.message_id
    offset = selector.offset
    assert message_id is not None
    if offset is not None and message_id not in await ids_at(leader, offset):
        return "not_found"
    if offset is not None and request.group is not None:
        is_due = await backend.stories.retry_at(leader, request.group, offset)
        return "rescheduled" if is_due else "not_found"
    change = partial(leader.change, message_id, request.due_ms, key=selector.key, offset=offset)
    outcome: Outcome = await await_callback_in_time(change)
    if selector.reach == "pending":
        return outcome
    return await backend.withdrawer.withdraw_named(leader, request, outcome)


@on_leader("cancel_many", m.CancelMany, Action.CHANGE)
async def _cancel_many(
    backend: Backend, leader: Partition, request: m.CancelMany
) -> m.CancelledMany:
    return await backend.withdrawer.cancel_many(leader, request)


def _check_cancel(request: m.CancelEvents) -> None:
    request.selector.check_many(cancels=True)


@on_leader("cancel_where", m.CancelEvents, Action.CHANGE, audited=True, check=_check_cancel)
async def _cancel(
    backend: Backend, leader: Partition, request: m.CancelEvents
) -> m.CancelledEvents:
    return await backend.withdrawer.cancel_where(leader, request)
