"""Every operation against every verb."""

from contextlib import closing, suppress
from inspect import isawaitable

import pytest
from msgspec.structs import astuple

from chronosdb.node.api.access import ANONYMOUS, Credentials, Policy
from chronosdb.node.api.kafka.producing import Sequenced
from chronosdb.node.api.kafka.values import Identity
from chronosdb.node.api.operation import OPERATIONS
from chronosdb.node.api.operations.groups import RerunJob
from chronosdb.node.api.operations.leaders import (
    FindFailures,
    ListLastLetters,
    ReadResults,
    TallyTasks,
)
from chronosdb.node.groups.kafka.values import Caller, Join
from chronosdb.node.peers.stateless_messages import (
    ExtendLeases,
    Pull,
    RescheduleEvents,
    SettleLeases,
    WatchLeases,
)
from chronosdb.node.peers.task_messages import WatchEnd
from chronosdb.wire import messages as m
from chronosdb.wire.errors import AuthError, ChronosError, InvalidArgument
from tests.node.api.request_table import BATCH, REQUESTS, SPEC, SUBSCRIPTION
from tests.support.in_process import topic_broker
from tests.support.secured import ADMIN_TOKEN, check_matrix, secured_cluster

JOIN = Join(Caller(), "consumer", {"range": b""}, frozenset("t"), 60, 60, confirms_id=True)
REPLAY = m.Replay(0, 1, "t", 0, "offset", None, None, None, False, None, 99)
PRODUCER = Identity(1, 0)
FIRST = Sequenced(1, 0, 0, may_start=True, digest=0)
#: The operations that no row of `REQUESTS` reaches: what each needs, and its arguments.
CALLS = {
    "publish": ("publish topic", ("t", 0, BATCH)),
    "get": ("read topic", (m.Get(0, "t", 0, b"a"),)),
    "reschedule_where": ("change topic", (RescheduleEvents("t", 0, m.Selector(), None, 1, 1),)),
    "read_results": ("read topic", (ReadResults("t", 0, []),)),
    "find_failures": ("read topic", (FindFailures("t", 0, 0, 1, False),)),
    "rerun": ("publish topic, read topic", (RerunJob("t", 0, 0, b"a", None),)),
    "tally_tasks": ("read topic", (TallyTasks("t", 0, 0, 1, False),)),
    "count_partitions": ("describe topic", ("t",)),
    "pull": ("consume group", (Pull("t", "g", None, "latest", 1, 0),)),
    "settle_leases": ("consume group", (SettleLeases("t", "g", 0, [], "ack", None, ""),)),
    "watch_leases": ("consume group", (WatchLeases("t", "g", m.WorkerInfo("c", "m", "h", 1), 0),)),
    "extend_leases": ("consume group", (ExtendLeases("t", "g", {}, 1, None, False, 1),)),
    "read_replay": ("read topic", (REPLAY,)),
    "grant_credits": ("consume session", (1, 1)),
    "report_buffered": ("consume session", (1, 1, memoryview(b""))),
    "report_leases": ("consume session", (1, 0, 1, memoryview(b""), memoryview(b""))),
    "list_last_letters": ("read topic", (ListLastLetters("t", 0, None, 1),)),
    "history": ("describe cluster", ()),
    "announce_starts": ("consume session", (1, 0, 0)),
    "end_permits": ("consume session", (1, 0, memoryview(b""), 0)),
    "report_idle": ("consume session", (1,)),
    "grant_replay_credit": ("read session", (1, 1)),
    "stop_waiting": ("read session", (1,)),
    "await_end": ("read topic", (WatchEnd("t", 0, 0, b"a", None, 0),)),
    "end_replay": ("read session", (1,)),
    "check_new_topic": ("administer topic", ("new", 1, {})),
    "default_topic_settings": ("describe session", ()),
    "describe_routes": ("describe session", (None,)),
    "position_range": ("describe topic", ("t", 0)),
    "position_at": ("describe topic", ("t", 0, 0, 0)),
    "delete_fired": ("administer topic", ("t", 0, 0)),
    "log_sizes": ("describe session", ()),
    "create_used_topic": ("administer topic", ("t", 1, {})),
    "check_topic_update": ("administer topic", ("t", {}, [])),
    "delete_kafka_topic": ("administer topic", ("absent",)),
    "open_fired": ("read|consume topic", ("t", 0)),
    "submit_produce": ("publish topic, change topic", ("t", 0, bytes(BATCH), b"\2", None)),
    "find_coordinator": ("describe session", ("k",)),
    "list_kafka_groups": ("describe session", ()),
    "join_kafka_group": ("consume group", ("k", JOIN)),
    "sync_kafka_group": ("consume group", ("active", Caller(), {})),
    "heartbeat_kafka_group": ("consume group", ("active", Caller())),
    "leave_kafka_group": ("consume group", ("active", Caller())),
    "describe_kafka_group": ("describe group", ("active",)),
    "commit_offsets": ("consume group", ("t", "k", Caller(), {})),
    "committed_offsets": ("describe group", ("t", "k", [0])),
    "delete_offsets": ("administer group", ("t", "k", [0])),
    "find_transaction_coordinator": ("publish any_topic", ("tx",)),
    "initialize_producer": ("publish any_topic", ("tx", None, 1)),
    "begin_kafka_transaction": ("publish any_topic", ("tx", PRODUCER)),
    "end_kafka_transaction": ("publish any_topic", ("tx", PRODUCER)),
    "produce_in_transaction": ("publish topic, change topic", ("t", 0, bytes(BATCH), b"\2", FIRST)),
    "commit_offsets_in_transaction": ("consume group", ("t", "k", Caller(), {})),
    "unstable_offsets": ("describe group", ("t", "k")),
}
KEYWORDS = {
    "submit_produce": {"done": lambda _: None},
    "end_kafka_transaction": {"commit": True},
    "produce_in_transaction": {"transactional_id": "tx"},
    "commit_offsets_in_transaction": {"transactional_id": "tx", "identity": PRODUCER},
}


async def test_every_operation_has_a_row(autojump_clock):
    reached = set()

    class Denying(Policy):
        def authorize(self, _principal, operation, _needs):
            reached.add(operation)
            if operation != "submit_subscribe":
                raise AuthError("denied")

    async with topic_broker(autojump_clock) as (node, _):
        node.node.service.policy = Denying()
        client = await node.connect()
        await client.call(m.Subscribe, SUBSCRIPTION, "t", "g", "shared", "earliest", 1)
        for request, _ in REQUESTS:
            with suppress(ChronosError):
                await client.call(type(request), *astuple(request)[1:])
    assert OPERATIONS.keys() - reached == CALLS.keys()


@pytest.mark.long
async def test_native_requests(node, admin):
    setup = await node.node.service.login(Credentials(ADMIN_TOKEN))

    async def is_allowed(request, token):
        if "s" not in node.node.mode.metadata.view.schedules:  # An earlier row deleted it.
            await setup.create_topic("idle", 1, {})
            await setup.put_schedule("s", spec=SPEC, paused=True)
        client = node.client()
        await client.connect(token)
        if getattr(request, "subscription", None) == SUBSCRIPTION:
            with suppress(AuthError):
                await client.call(m.Subscribe, SUBSCRIPTION, "t", "g", "shared", "earliest", 1)
        try:
            await client.call(type(request), *astuple(request)[1:])
        except ChronosError as error:
            return not (isinstance(error, AuthError) or "no subscription" in error.message)
        finally:
            await client.close()
        return True

    await check_matrix(admin, REQUESTS, is_allowed)


@pytest.mark.long
async def test_session_calls_on_a_node_that_forwards(autojump_clock, monkeypatch):
    async with secured_cluster(autojump_clock) as (nodes, admin):
        leader = (await nodes.wait_for_leaders()).leaders[0]
        service = next(n for n in nodes.running if n.name != leader).node.service
        subscribed = {"active": {"t"}}
        coordinator = service._backend.coordinator
        monkeypatch.setattr(coordinator, "subscribed_topics", lambda g: subscribed.get(g, ()))

        async def is_allowed(name, token):
            with closing(await service.login(Credentials(token))) as session:
                session.forwards = True
                try:
                    method = getattr(session, name, session.on_leader)
                    result = method(*CALLS[name][1], **KEYWORDS.get(name, {}))
                    if isawaitable(result):
                        await result
                except AuthError:
                    return False
                except InvalidArgument:
                    raise  # Validation comes first, so the row would test nothing.
                except ChronosError:
                    pass
            return True

        await check_matrix(admin, [(name, row[0]) for name, row in CALLS.items()], is_allowed)


async def test_a_session_without_a_login_is_denied(node):
    with pytest.raises(AuthError, match="requires authentication"):
        await node.node.service.session(ANONYMOUS).list_topics()
