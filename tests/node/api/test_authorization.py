"""Every operation is declared, and is authorized once before it has any effect."""

import inspect
from array import array
from typing import get_args

import pytest
from msgspec.structs import astuple, replace
from trio.testing import wait_all_tasks_blocked

from chronosdb.node.api.access import ANONYMOUS, Policy
from chronosdb.node.api.operation import OPERATIONS
from chronosdb.node.api.operations.leaders import LEADER_REQUESTS
from chronosdb.node.api.service import Session
from chronosdb.wire import encode_batch
from chronosdb.wire import messages as m
from chronosdb.wire.errors import AuthError
from tests.support.in_process import START_MS, broker, topic_broker
from tests.support.raw_client import event

METHODS = {name: one for name, one in OPERATIONS.items() if one.schema not in LEADER_REQUESTS}
SUBSCRIPTION = 77
BATCH = memoryview(encode_batch([event("a")]))
RUNS = memoryview(array("q", [0, 1]).tobytes())
EFFECTS = [m.TopicEffects(f"v{verb}", bytes([verb]), BATCH) for verb in range(4)]
EFFECT_NEEDS = (
    "publish topic v0, publish topic v1, change topic v1, change topic v2, change topic v3"
)
LOG = m.LogName("idle", 2, 0)
DAILY = m.Timetable(None, 86_400_000, "UTC", "skip", "first", START_MS + 86_400_000, None, 0)
SPEC = m.ScheduleSpec("idle", b"", None, b"", DAILY, "all")

#: Each request that has a response, and the permissions that it needs.
REQUESTS = [
    (m.Publish(0, "idle", 0, BATCH), "publish topic idle"),
    (m.Debounce(0, "idle", 0, BATCH, b"d" * 16), "publish topic idle, change topic idle"),
    (m.ReplaceUnstarted(0, "idle", 0, BATCH, b"r" * 16), "publish topic idle, change topic idle"),
    (m.KeepUnstarted(0, "idle", 0, BATCH, b"u" * 16), "publish topic idle"),
    (
        m.GuardedReplace(0, "idle", 0, BATCH, b"g" * 16, absent=[("t", b"a")]),
        "publish topic idle, change topic idle, read topic idle, read topic t",
    ),
    (m.KeepPending(0, "idle", 0, BATCH, b"k" * 16), "publish topic idle"),
    (m.Replace(0, "idle", 0, BATCH, bytes(16)), "publish topic idle, change topic idle"),
    (
        m.Commit(0, "t", "g", 0, SUBSCRIPTION, 0, RUNS, bytes(16), EFFECTS),
        f"consume group t g, {EFFECT_NEEDS}",
    ),
    (m.Transact(0, b"id", EFFECTS), f"publish session, {EFFECT_NEEDS}"),
    (m.Get(0, "idle", 0, b"a"), "read topic idle"),
    (m.GetMany(0, "idle", 0, [b"a"]), "read topic idle"),
    (m.CancelMany(0, "idle", 0, [(b"a", None)]), "change topic idle"),
    (m.Change(0, "idle", 0, b"a", None), "change topic idle"),
    (m.ListPending(0, "idle", 0, 0, 1, None, None, 1), "read topic idle"),
    (m.CountPending(0, "idle", 0, 0, 1, None), "read topic idle"),
    (m.CancelWhere(0, "idle", 0, 0, 1, None, None, 1, False), "change topic idle"),
    (
        m.RestoreCancelled(0, "idle", 0, 0, 1, 0, 1, None, False, False, None, bytes(16)),
        "change topic idle",
    ),
    (
        m.UndoCancel(0, "idle", 0, 0, 1, 0, 1, None, False, False, None, bytes(16), "a" * 32),
        "change topic idle",
    ),
    (m.GetStory(0, "idle", 0, b"a"), "read topic idle"),
    (m.ListGroupEvents(0, "t", 0, "g", None, 0, 1), "read topic t"),
    (m.RetryNow(0, "t", 0, "g", None, 0), "change topic t"),
    (m.Erase(0, "idle", b"k", None, True), "administer topic idle"),
    (m.DescribeErasure(0, "idle"), "describe topic idle"),
    (m.Withdraw(0, "idle", 0, b"a"), "change topic idle"),
    (m.WithdrawRetries(0, "idle", 0, b"a"), "change topic idle"),
    (m.WithdrawRunning(0, "idle", 0, b"a"), "change topic idle"),
    (m.WithdrawRunningWhere(0, "idle", 0, 0, 1, None, None, 1, False), "change topic idle"),
    (m.WithdrawRetriesWhere(0, "idle", 0, 0, 1, None, None, 1, False), "change topic idle"),
    (m.WithdrawWhere(0, "idle", 0, 0, 1, None, None, 1, False), "change topic idle"),
    (m.Subscribe(0, 1, "idle", "g", "shared", "earliest", 1), "consume group idle g"),
    (m.Ack(0, SUBSCRIPTION, 0, RUNS), "consume group t g"),
    (m.Nack(0, SUBSCRIPTION, 0, 0, 1, 0, ""), "consume group t g"),
    (m.Extend(0, SUBSCRIPTION, 0, RUNS, 1, 1), "consume group t g"),
    (m.Release(0, SUBSCRIPTION, 0, RUNS, 1, "unstarted"), "consume group t g"),
    (m.Claim(0, SUBSCRIPTION, 0, RUNS, 1), "consume group t g"),
    (m.Recall(0, SUBSCRIPTION, 1), "consume session"),
    (m.Window(0, SUBSCRIPTION, None, False), "consume session"),
    (m.Unsubscribe(0, SUBSCRIPTION), "consume session"),
    (m.Replay(0, 1, "idle", 0, "offset", None, None, None, False, None, 99), "read topic idle"),
    (m.LocateReplay(0, "idle", 0, "offset", None, None), "read topic idle"),
    (
        m.FollowerReplay(
            0, 2, "idle", 0, "offset", None, None, None, False, None, 99, m.CommittedRange(0, 0, 1)
        ),
        "read topic idle",
    ),
    (m.ListTopics(0), "describe session"),
    (m.DescribeTopic(0, "idle"), "describe topic idle"),
    (m.CreateTopic(0, "new", 1, {}), "administer topic new"),
    (m.UpdateTopic(0, "idle", {"max_pending": 1}, []), "administer topic idle"),
    (m.SplitTopic(0, "idle", 2, 1000, dry_run=True), "administer topic idle"),
    (m.DescribeSplit(0, "idle"), "describe topic idle"),
    (m.CancelSplit(0, "idle"), "administer topic idle"),
    (m.DeleteTopic(0, "idle"), "administer topic idle"),
    (m.SetReplication(0, "idle", 2), "administer topic idle"),
    (m.ListGroups(0, "idle"), "describe topic idle"),
    (m.DescribeGroup(0, "idle", "g"), "describe group idle g"),
    (m.ResetGroup(0, "t", "g", "latest", False, True), "administer group t g"),
    (
        m.CreateGroup(0, "idle", "new", None, "earliest"),
        "describe group idle new, administer|consume group idle new",
    ),
    (m.PauseGroup(0, "idle", "g", ""), "administer group idle g"),
    (m.ResumeGroup(0, "idle", "g"), "administer group idle g"),
    (m.EvictMember(0, "idle", "g", "x"), "administer group idle g"),
    (m.UpdateGroup(0, "idle", "g", {"rate": 1}, []), "administer group idle g"),
    (
        m.CreateWebhook(0, "idle", "g", m.WebhookSettings("http://a"), None, "latest", bytes(16)),
        "administer group idle g, consume group idle g",
    ),
    (
        m.UpdateWebhook(0, "idle", "g", m.WebhookSettings()),
        "administer group idle g, consume group idle g",
    ),
    (
        m.RotateWebhook(0, "idle", "g", 0, bytes(16)),
        "administer group idle g, consume group idle g",
    ),
    (m.DeleteWebhook(0, "idle", "g", False), "administer group idle g"),
    (m.GetWebhook(0, "idle", "g"), "describe group idle g"),
    (m.ListWebhooks(0, "idle"), "describe session"),
    (m.DeleteGroup(0, "idle", "g"), "administer group idle g"),
    (m.ListDeadLetters(0, "t.dlq", 0, 0, 1), "read topic t.dlq"),
    (m.SettleDeadLetters(0, "t.dlq", 0, RUNS, "purged"), "change topic t.dlq"),
    (m.RetryDeadLetters(0, "t", None, None, 1, None), "change topic t.dlq, publish topic t"),
    (
        m.PutSchedule(0, "s", SPEC, False),
        "administer schedule idle, administer topic idle, publish topic idle",
    ),
    (m.GetSchedule(0, "s"), "read schedule idle"),
    (m.ListSchedules(0, ""), "read session"),
    (m.PauseSchedule(0, "s", True), "administer schedule idle"),
    (m.PauseSchedule(0, "s", False), "administer schedule idle, publish schedule idle"),
    (m.TriggerSchedule(0, "s", bytes(16)), "administer schedule idle, publish schedule idle"),
    (m.DeleteSchedule(0, "s"), "administer schedule idle"),
    (m.PreviewSchedule(0, "s", None, 1), "describe schedule idle"),
    (m.PreviewSchedule(0, DAILY, None, 1), "describe session"),
    (m.ReadTimeline(0, "t"), "describe cluster, describe topic t"),
    (m.Stats(0), "describe cluster"),
    (m.DescribeCluster(0, "idle"), "describe cluster, describe topic idle"),
    (m.AddNode(0, "n2", "n2:1", ""), "operate cluster"),
    (m.DrainNode(0, "n2", False), "operate cluster"),
    (m.RemoveNode(0, "n2", False), "operate cluster"),
    (m.TransferLeader(0, "idle", 0, "n2", False), "operate cluster"),
    (m.Rebalance(0, False), "operate cluster"),
    (m.DescribeUpgrade(0), "describe cluster"),
    (m.FinalizeUpgrade(0), "operate cluster"),
    (m.ResumeRestore(0), "operate cluster"),
    (m.CreateUser(0, "u", ["read:t"], bytes(32), None, "", 0, 0), "administer accounts"),
    (m.UpdateUser(0, "u", ["read:t"], None, 1, None), "administer accounts"),
    (m.RevokeGrants(0, "u", ["read:t"]), "administer accounts"),
    (m.RotateToken(0, "u", bytes(32), None, 0), "administer accounts"),
    (m.DeleteUser(0, "u"), "administer accounts"),
    (m.ListUsers(0, ""), "describe accounts"),
    (m.PutRole(0, "r", ["read:t"]), "administer accounts"),
    (m.DeleteRole(0, "r"), "administer accounts"),
    (m.ListRoles(0, ""), "describe accounts"),
    (m.CheckAccess(0, "u", "read:t"), "describe accounts"),
    (m.CheckAccess(0, None, "read:t"), "describe session"),
    (m.ReadMetadata(0, None, 0), "operate cluster, read topic *"),
    (m.DescribeLog(0, LOG), "operate cluster"),
    (m.ReadLog(0, LOG, m.LogPoint(0, 0, 0, 0, 0), 1, 0), "operate cluster, read topic *"),
]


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
    assert public - awaitable_wrappers - for_connections - {"on_leader"} == set(METHODS)


def test_every_client_message_has_an_operation_and_a_row_here():
    messages = set(get_args(m.ClientMessage)) - {m.Hello, m.Ping, m.Pong, m.Closing}
    schemas = {operation.schema for operation in OPERATIONS.values()}
    assert {one for one in schemas if one.__module__.startswith("chronosdb.wire")} == messages
    without_response = {m.Credit, m.Idle, m.Buffered, m.HeldLeases, m.Starting}
    without_response |= {m.EndPermits, m.ReplayCredit, m.ReplayEnd}
    assert {type(request) for request, _ in REQUESTS} == messages - without_response


def test_every_argument_has_a_schema_field_that_validates_it():
    for name, operation in METHODS.items():
        arguments = set(inspect.signature(getattr(Session, name)).parameters)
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
