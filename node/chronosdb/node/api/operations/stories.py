"""Requests about fired events: their outcomes, their retries, and their withdrawal."""

from functools import partial
from typing import cast

from chronosdb.node.api import events
from chronosdb.node.api.access import Action
from chronosdb.node.api.backend import Backend
from chronosdb.node.api.leader_requests import on_leader
from chronosdb.node.broker.router import CLIENT, await_callback_in_time
from chronosdb.node.fired.finished import find_failures, read_statuses
from chronosdb.node.fired.reports import check_report
from chronosdb.node.fired.stories import ids_at
from chronosdb.node.fired.tallying import tally
from chronosdb.node.fired.withdrawing import kafka_groups
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.writing import links
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.node.peers.former_messages import ChangeAt
from chronosdb.node.peers.task_messages import (
    FindFailures,
    ReadResults,
    Results,
    Stretch,
    Tallies,
    TallyTasks,
)
from chronosdb.wire import messages as m
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.limits import MAX_TIME_MS
from chronosdb.wire.routing import Outcome


@on_leader("get_story", m.GetStory, Action.READ)
async def _story(backend: Backend, leader: Partition, request: m.GetStory) -> m.StoryReply:
    return await backend.stories.story(leader, request)


@on_leader("locate_job", m.LocateJob, Action.READ)
async def _locate_job(_: Backend, leader: Partition, request: m.LocateJob) -> m.JobLocated:
    name = links.sent_result_id(request.token)
    return m.JobLocated(NO_REQUEST, (await leader.read(leader.stored_results, [name])).get(name))


@on_leader("get_many", m.GetMany, Action.READ)
async def _get_many(_: Backend, leader: Partition, request: m.GetMany) -> m.GotMany:
    return await events.get_many(leader, request)


@on_leader("cancel_many", m.CancelMany, Action.CHANGE)
async def _cancel_many(
    backend: Backend, leader: Partition, request: m.CancelMany
) -> m.CancelledMany:
    return await backend.withdrawer.cancel_many(leader, request)


@on_leader("list_jobs", m.ListJobs, Action.READ)
@on_leader("list_group_events", m.ListGroupEvents, Action.READ)
async def _list(
    backend: Backend, leader: Partition, request: m.ListGroupEvents | m.ListJobs
) -> m.GroupEventsPage:
    return await backend.stories.list_events(leader, request)


@on_leader("report_jobs", m.ReportJobs, Action.CONSUME, CLIENT, check=check_report)
@on_leader("report", m.Report, Action.CONSUME, CLIENT, check=check_report)
async def _report(backend: Backend, leader: Partition, request: m.Report) -> m.Done:
    return await backend.reports.take(leader, request)


@on_leader("retry_now", m.RetryNow, Action.CHANGE, audited=True)
async def _retry_now(backend: Backend, leader: Partition, request: m.RetryNow) -> m.RetriedNow:
    return await backend.stories.retry_now(leader, request)


@on_leader("stop", m.WithdrawRunning, Action.CHANGE, audited=True)
@on_leader("withdraw_retries", m.WithdrawRetries, Action.CHANGE)
@on_leader("withdraw", m.Withdraw, Action.CHANGE)
async def _withdraw(backend: Backend, leader: Partition, request: m.Withdraw) -> m.Changed:
    return await backend.withdrawer.withdraw_one(leader, request)


@on_leader("change_at", ChangeAt, Action.CHANGE, audited=True)
async def _change_at(backend: Backend, leader: Partition, request: ChangeAt) -> m.Changed:
    offset = request.offset
    outcome: Outcome = "not_found"
    if request.message_id not in await ids_at(leader, offset):
        return m.Changed(NO_REQUEST, outcome)
    if request.action == "retry":
        assert request.group is not None
        if await backend.stories.retry_at(leader, request.group, offset):
            outcome = "rescheduled"
        return m.Changed(NO_REQUEST, outcome)
    change = partial(
        leader.change, request.message_id, request.due_ms, key=request.key, offset=offset
    )
    outcome = await await_callback_in_time(change)
    if outcome == "already_fired" and request.action != "change":
        retries = request.action != "queued"
        user = request.user if request.action == "running" else None
        outcome = await backend.withdrawer.withdraw_at(leader, offset, retries=retries, user=user)
    return m.Changed(NO_REQUEST, outcome)


def _check_place(request: m.ChangeEvent) -> None:
    if request.selector.message_id is None:
        raise InvalidArgument("the selector needs a message id")
    if request.due_ms is not None and request.selector.reach != "pending":
        raise InvalidArgument("only a pending event can be rescheduled")
    if request.due_ms is not None and request.due_ms > MAX_TIME_MS:
        raise InvalidArgument(f"schedule_ts {request.due_ms} is after {MAX_TIME_MS} ms")


@on_leader("change_event", m.ChangeEvent, Action.CHANGE, audited=True, check=_check_place)
async def _change(backend: Backend, leader: Partition, request: m.ChangeEvent) -> m.Changed:
    one = request.selector
    assert one.message_id is not None
    if one.offset is None:
        fields = NO_REQUEST, request.topic, request.partition, one.message_id
        if one.reach == "pending":
            change = partial(leader.change, one.message_id, request.due_ms, key=one.key)
            return m.Changed(NO_REQUEST, await await_callback_in_time(change))
        kinds = {"queued": m.Withdraw, "retries": m.WithdrawRetries}
        kind = kinds.get(one.reach, partial(m.WithdrawRunning, user=request.user))
        return await backend.withdrawer.withdraw_one(leader, kind(*fields, key=one.key))
    action = "change" if one.reach == "pending" else one.reach
    where = request.topic, request.partition, one.offset, one.message_id
    at = ChangeAt(*where, action, request.due_ms, one.key, user=request.user)
    return cast("m.Changed", await _change_at(backend, leader, at))


@on_leader("read_results", ReadResults, Action.READ)
async def _results(backend: Backend, leader: Partition, request: ReadResults) -> Results:
    kafka = kafka_groups(backend.broker, leader)
    return await read_statuses(backend.stories, leader, request.positions, kafka)


@on_leader("find_failures", FindFailures, Action.READ)
async def _find_failures(_: Backend, leader: Partition, request: FindFailures) -> Stretch:
    return find_failures(leader, request)


@on_leader("tally_tasks", TallyTasks, Action.READ)
async def _tally(backend: Backend, leader: Partition, request: TallyTasks) -> Tallies:
    return await tally(backend.stories, leader, request, kafka_groups(backend.broker, leader))


@on_leader("cancel_by_task", m.CancelByTask, Action.CHANGE, audited=True)
@on_leader("stop_where", m.WithdrawRunningWhere, Action.CHANGE, audited=True)
@on_leader("withdraw_retries_where", m.WithdrawRetriesWhere, Action.CHANGE, audited=True)
@on_leader("withdraw_where", m.WithdrawWhere, Action.CHANGE, audited=True)
async def _withdraw_where(
    backend: Backend, leader: Partition, request: m.WithdrawWhere | m.CancelByTask
) -> m.WithdrawnWhere:
    return await backend.withdrawer.withdraw_where(leader, request)
