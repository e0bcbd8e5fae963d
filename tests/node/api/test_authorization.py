"""Every operation is declared, and is authorized once before it has any effect."""

from typing import get_args

import pytest
from msgspec.structs import astuple, replace
from trio.testing import wait_all_tasks_blocked

from chronosdb.node.api.access import ANONYMOUS, Policy
from chronosdb.node.api.leader_requests import LEADER_REQUESTS
from chronosdb.node.api.operation import OPERATIONS
from chronosdb.node.api.service import Session
from chronosdb.wire import messages as m
from chronosdb.wire.errors import AuthError
from chronosdb.wire.former import FORMER_REQUESTS
from tests.node.api.request_table import (
    REQUESTS,
    SPEC,
    SUBSCRIPTION,
)
from tests.support.in_process import broker, topic_broker
from tests.support.raw_client import event

METHODS = {
    name: one
    for name, one in OPERATIONS.items()
    if one.schema not in LEADER_REQUESTS or "done" in one.parameters
}


class Recorder(Policy):
    def __init__(self):
        self.calls = []
        self.denies = False

    def authorize(self, _principal, operation, needs):
        self.calls.append(
            ", ".join(" ".join((n.action, *astuple(n.resource))).strip() for n in needs)
        )
        if self.denies:
            raise AuthError(f"{operation} is denied")


class HideSecrets(Policy):
    def allows(self, _principal, permission):
        return "secret" not in permission.resource.name + permission.resource.group


def test_every_public_session_method_is_a_declared_operation():
    public = {name for name in dir(Session) if not name.startswith("_")}
    awaitable_wrappers = {"subscribe", "ack", "nack"}
    for_connections = {"wake", "close", "stall_limits", "set_silent", "blocks_partitions"}
    for_connections |= {"note_lost_relay", "note_timeout", "note_unread_input"}
    assert public - awaitable_wrappers - for_connections - {"on_leader"} == {
        one.method.__name__ for one in METHODS.values()
    }


def test_every_client_message_has_an_operation_and_a_row_here():
    messages = set(get_args(m.ClientMessage)) - {m.Hello, m.Ping, m.Pong, m.Closing}
    schemas = {operation.schema for operation in OPERATIONS.values()}
    assert {
        one for one in schemas if one.__module__.startswith("chronosdb.wire")
    } == messages - FORMER_REQUESTS
    without_response = {m.Credit, m.Idle, m.Buffered, m.HeldLeases, m.Starting}
    without_response |= {m.EndPermits, m.ReplayCredit, m.ReplayEnd, m.StopWaiting}
    assert {type(request) for request, _ in REQUESTS} == messages - without_response


def test_every_argument_has_a_schema_field_that_validates_it():
    for operation in METHODS.values():
        arguments = set(operation.parameters)
        assert arguments - {"self", "done", "room", "on_missed", "client", "request"} <= set(
            operation.schema.__struct_fields__
        )


async def test_a_denied_request_has_no_effect(autojump_clock):
    async with topic_broker(autojump_clock) as (node, admin):
        await admin.create_topic("idle")
        await admin.call(m.PutSchedule, "s", SPEC, True)
        await admin.publish(event("a"), event("b"))
        node.node.service.policy = policy = Recorder()
        client = await node.connect()
        await client.call(m.Subscribe, SUBSCRIPTION, "t", "g", "shared", "earliest", 1)
        await client.next_event()
        group = (await admin.call(m.DescribeGroup, "t", "g")).group
        await wait_all_tasks_blocked()
        node.disk.calls.clear()
        policy.denies = True
        await client.post(m.Credit(SUBSCRIPTION, 5))
        await wait_all_tasks_blocked()
        for request, needs in REQUESTS:
            policy.calls.clear()
            with pytest.raises(AuthError):
                await client.call(type(request), *astuple(request)[1:])
            assert policy.calls == [needs.replace("administer|consume", "administer")]
        await wait_all_tasks_blocked()
        assert node.disk.calls == []
        assert [p.id.topic for p in node.node.mode.partition_manager.open_partitions()] == ["t"]
        assert (await admin.call(m.DescribeGroup, "t", "g")).group == group
        assert client.arrived() == []
        assert client.streamed == []


async def test_a_request_that_opens_a_partition_is_authorized_once(autojump_clock):
    async with broker(autojump_clock) as node:
        node.node.service.policy = policy = Recorder()
        client = await node.connect()
        await client.create_topic("t")
        await client.publish(event("a"))
        assert policy.calls == ["administer topic t", "publish topic t"]


@pytest.mark.long
async def test_listings_and_statistics_are_filtered(autojump_clock):
    async with topic_broker(autojump_clock) as (node, admin):
        await admin.create_topic("secret")
        await admin.publish(event("a"), topic="secret")
        await admin.subscribe("g")
        await admin.subscribe("secret")
        for name in [*(f"secret{n}" for n in range(100)), "visible"]:  # The first page is hidden.
            topic = "t" if name == "visible" else "secret"
            await admin.call(m.PutSchedule, name, replace(SPEC, topic=topic), True)
        node.node.service.policy = HideSecrets()
        session = node.node.service.session(ANONYMOUS)
        assert [topic.name for topic in await session.list_topics()] == ["t"]
        assert [group.name for group in await session.list_groups("t")] == ["g"]
        assert [s.name for s in (await session.list_schedules()).schedules] == ["visible"]
        stats = await session.stats()
        assert [(topic.name, topic.log_bytes) for topic in stats.topics] == [("t", stats.log_bytes)]
