"""Requests about fired events: their outcomes and their retries."""

from chronosdb.node.api import events
from chronosdb.node.api.access import Action
from chronosdb.node.api.backend import Backend
from chronosdb.node.api.leader_requests import on_leader
from chronosdb.node.broker.router import CLIENT
from chronosdb.node.fired.finished import find_failures, read_statuses
from chronosdb.node.fired.reports import check_report
from chronosdb.node.fired.results import get_results
from chronosdb.node.fired.tallying import tally
from chronosdb.node.fired.withdrawing import kafka_groups
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.writing import links
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.node.peers.task_messages import (
    FindFailures,
    ReadResults,
    Results,
    Stretch,
    Tallies,
    TallyTasks,
)
from chronosdb.wire import messages as m


@on_leader("get_story", m.GetStory, Action.READ)
async def _story(backend: Backend, leader: Partition, request: m.GetStory) -> m.StoryReply:
    return await backend.stories.story(leader, request)


@on_leader("locate_job", m.LocateJob, Action.READ)
async def _locate_job(_: Backend, leader: Partition, request: m.LocateJob) -> m.JobLocated:
    name = links.sent_result_id(request.token)
    return m.JobLocated(NO_REQUEST, (await leader.read(leader.stored_results, [name])).get(name))


@on_leader("get", m.Get, Action.READ, CLIENT)
async def _get(_: Backend, leader: Partition, request: m.Get) -> m.GetReply:
    return await events.get(leader, request)


@on_leader("get_results", m.GetResults, Action.READ)
async def _get_results(backend: Backend, leader: Partition, request: m.GetResults) -> m.GotResults:
    if request.group in kafka_groups(backend.broker, leader):  # An offset tells of no success.
        return m.GotResults(NO_REQUEST, [None] * len(request.jobs))
    return await get_results(leader, request)


@on_leader("get_many", m.GetMany, Action.READ)
async def _get_many(_: Backend, leader: Partition, request: m.GetMany) -> m.GotMany:
    return await events.get_many(leader, request)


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
