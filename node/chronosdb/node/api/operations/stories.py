"""Requests about fired events: their outcomes, their retries, and their withdrawal."""

from __future__ import annotations

from typing import Final

from chronosdb.node.api import events
from chronosdb.node.api.access import Action
from chronosdb.node.api.backend import Backend
from chronosdb.node.api.leader_requests import LeaderRequests
from chronosdb.node.broker.router import SCAN
from chronosdb.node.partition.partition import Partition
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.wire import messages as m

requests: Final = LeaderRequests()


@requests.declare("get_story", m.GetStory, Action.READ, SCAN)
async def _story(backend: Backend, leader: Partition, request: m.GetStory) -> m.StoryReply:
    found = await leader.read(leader.find, request.message_id)
    if found is None:
        return m.StoryReply(NO_REQUEST, events.NO_EVENT)
    event = events.encode_event(leader, found, await leader.events.one(found.offset))
    return await backend.stories.with_outcomes(leader, found, event)


@requests.declare("get_many", m.GetMany, Action.READ, SCAN)
async def _get_many(_: Backend, leader: Partition, request: m.GetMany) -> m.GotMany:
    return await events.get_many(leader, request)


@requests.declare("cancel_many", m.CancelMany, Action.CHANGE, SCAN, gated=True)
async def _cancel_many(
    backend: Backend, leader: Partition, request: m.CancelMany
) -> m.CancelledMany:
    return await backend.withdrawer.cancel_many(leader, request)


@requests.declare("list_group_events", m.ListGroupEvents, Action.READ, SCAN)
async def _list(
    backend: Backend, leader: Partition, request: m.ListGroupEvents
) -> m.GroupEventsPage:
    return await backend.stories.list_events(leader, request)


@requests.declare("retry_now", m.RetryNow, Action.CHANGE, SCAN, audited=True)
async def _retry_now(backend: Backend, leader: Partition, request: m.RetryNow) -> m.RetriedNow:
    return await backend.stories.retry_now(leader, request)


@requests.declare("stop", m.WithdrawRunning, Action.CHANGE, SCAN, audited=True, gated=True)
@requests.declare("withdraw_retries", m.WithdrawRetries, Action.CHANGE, SCAN, gated=True)
@requests.declare("withdraw", m.Withdraw, Action.CHANGE, SCAN, gated=True)
async def _withdraw(backend: Backend, leader: Partition, request: m.Withdraw) -> m.Changed:
    return await backend.withdrawer.withdraw_one(leader, request)


@requests.declare(
    "stop_where", m.WithdrawRunningWhere, Action.CHANGE, SCAN, audited=True, gated=True
)
@requests.declare(
    "withdraw_retries_where", m.WithdrawRetriesWhere, Action.CHANGE, SCAN, audited=True, gated=True
)
@requests.declare("withdraw_where", m.WithdrawWhere, Action.CHANGE, SCAN, audited=True, gated=True)
async def _withdraw_where(
    backend: Backend, leader: Partition, request: m.WithdrawWhere
) -> m.WithdrawnWhere:
    return await backend.withdrawer.withdraw_where(leader, request)
