"""A client that reaches one node can use the whole cluster (I39)."""

import json

import pytest
import trio

from chronosdb.client import (
    AuthError,
    ConnectionLost,
    NotFound,
    Overloaded,
    Worker,
    connect,
)
from chronosdb.testing.network import AnyioStream
from chronosdb.wire import messages as m
from tests.support.in_cluster import cluster, unstarted_cluster
from tests.support.machines import connect_library
from tests.support.memory_network import Line
from tests.support.one_address import through, visit_node
from tests.support.pki import Pki
from tests.support.raw_client import event
from tests.support.secured import ADMIN_TOKEN, require_login, secured_cluster, token_of

pytestmark = pytest.mark.long
NAMES = ("n1", "n2", "n3")


async def publish_everywhere(db, payload=b"x"):
    receipts = [await db.publish("t", payload, message_id=f"m{n}") for n in range(12)]
    assert {one.partition for one in receipts} == {0, 1, 2}


def relayed(nodes):
    return sum(node.node.relay.metric().samples[0][1] for node in nodes.running)


@pytest.fixture
async def three(clock):
    async with cluster(clock) as nodes:
        await nodes.topic()
        yield nodes


async def shorten_grace(nodes):
    """Make `reconnect_grace` shorter than `lease_grace`, so that a test can tell which applies."""
    async with nodes.library() as db:
        await db.create_group("t", "g", mode="shared")
        await db.update_group("t", "g", reconnect_grace_ms=500)


@pytest.mark.parametrize("silent", [False, True])
async def test_large_events_pass_both_ways(three, silent):
    payload = bytes(range(256)) * 2000
    async with through(three, "n1", silent=silent) as db:
        await publish_everywhere(db, payload)
        assert [one.payload async for one in db.replay("t")] == [payload] * 12


async def test_relaying_is_logged_once_and_counted(three, caplog):
    async with through(three, "n1") as db:
        await publish_everywhere(db)
        await trio.sleep(30)
        assert relayed(three) == 2
    await trio.sleep(0.1)
    assert relayed(three) == 0
    assert caplog.text.count("relayed through balancer:9000") == 1


async def test_a_client_that_reaches_all_nodes_is_not_relayed(three):
    async with three.library() as db:
        await publish_everywhere(db)
        assert relayed(three) == 0


async def test_a_later_connection_is_direct_again(three):
    three.hosts.isolate("library", ["n2"])
    async with three.library() as db:
        await publish_everywhere(db)
        assert relayed(three) == 1
        three.hosts.heal()
        await trio.sleep(100)
        await publish_everywhere(db)
        assert relayed(three) == 0


async def test_swapped_names_fail_nothing(three):
    def swapping(dial):
        return lambda host, port: dial({"n2": "n3", "n3": "n2"}.get(host, host), port)

    async with three.library(proxy=swapping) as db:
        await publish_everywhere(db)


@pytest.mark.parametrize(
    ("wanted", "answer"), [("n1", ("n1", "")), ("n2", ("n2", "n1")), ("n3:9000", ("n3", "n1"))]
)
async def test_the_named_node_answers(three, wanted, answer):
    welcome = (await visit_node(three["n1"], wanted)).greeting
    assert (welcome.node_id, welcome.relayed_by) == answer


@pytest.mark.parametrize("wanted", ["n9", "n2:9001"])
async def test_an_unknown_node_is_refused(three, wanted):
    with pytest.raises(NotFound, match=f'no node "{wanted}"'):
        await visit_node(three["n1"], wanted)


async def test_a_dead_node_is_refused_at_once(three):
    await three["n2"].kill()
    with trio.fail_after(0.01), pytest.raises(ConnectionLost, match="to node n2"):
        await visit_node(three["n1"], "n2")


async def test_a_relay_ends_when_its_target_falls_silent(three):
    await visit_node(three["n1"], "n2")
    three.cut_off("n2")
    await trio.sleep(6)
    assert relayed(three) == 0
    three.hosts.heal()


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize("name", ["n1", "n2"])
async def test_without_relaying_the_error_has_the_remedy(name):
    async with unstarted_cluster() as nodes:
        nodes[name].settings["relay_clients"] = False
        await nodes.start()
        await nodes.topic()
        async with through(nodes, "n1") as db:
            words = rf"relay_clients is off on node {name}; make n\d:9000 reachable .* advertise"
            with pytest.raises(ConnectionLost, match=words) as raised:
                await publish_everywhere(db)
    assert "majority" not in str(raised.value)


@pytest.mark.parametrize(("silent", "dial_s"), [(False, 0), (True, 0), (False, 1)])
@pytest.mark.parametrize("end", ["kill", "stop"])
async def test_running_jobs_outlive_each_entry_node(three, silent, dial_s, end):
    await shorten_grace(three)
    starts = []
    release = trio.Event()

    async def job(one):
        starts.append(one.message_id)
        await release.wait()

    busy = Worker()
    spare = Worker()
    for worker in (busy, spare):
        worker.handler("t", group="g", concurrency=12, timeout="10m")(job)
    async with (
        through(three, *NAMES, silent=silent, dial_s=dial_s) as db,
        three.library() as direct,
        trio.open_nursery() as tasks,
    ):
        await publish_everywhere(db)
        tasks.start_soon(lambda: busy.run(db, signals=False))
        await trio.sleep(5)
        assert relayed(three)
        tasks.start_soon(lambda: spare.run(direct, signals=False))
        for name in NAMES:
            await getattr(three[name], end)()
            await trio.sleep(8)
            await three[name].start()
            await trio.sleep(8)
        release.set()
        await trio.sleep(2)
        busy.stop()
        spare.stop()
    assert sorted(starts) == sorted(f"m{n}" for n in range(12))


@pytest.mark.parametrize("entry", NAMES)
async def test_running_jobs_outlive_an_entry_node_that_falls_silent(three, entry, monkeypatch):
    starts = []
    entries = [entry]
    receive = Line.receive_some

    async def receive_if_linked(line, *arguments):  # Otherwise a close would cross the cut.
        try:
            return await receive(line, *arguments)
        finally:
            await three.hosts.passage(line.remote_host(), "app")

    monkeypatch.setattr(Line, "receive_some", receive_if_linked)

    async def job(one):
        starts.append(one.message_id)
        await trio.sleep(25)

    async def dial(host, port):
        if host != "balancer":
            await trio.sleep_forever()
        return AnyioStream(await three.hosts.at("app").open_stream(entries[-1], port))

    busy = Worker()
    spare = Worker()
    for worker in (busy, spare):
        worker.handler("t", group="g", concurrency=12, timeout="10m")(job)
    async with connect_library(three.any, "balancer:9000", dial) as db, busy.running(db):
        await publish_everywhere(db)
        await trio.sleep(5)
        async with three.library() as direct, spare.running(direct):
            for connection in list(db._cluster._nodes.open()):  # They all seem alive until now.
                await connection.call(m.Ping(0))
            three.hosts.isolate(entry, [*NAMES, "app", "library"])
            entries.append(next(name for name in NAMES if name != entry))
            await trio.sleep(25)
            three.hosts.heal()
    assert sorted(starts) == sorted(f"m{n}" for n in range(12))


async def test_a_killed_workers_jobs_move_as_soon_as_a_direct_ones(three):
    await shorten_grace(three)
    starts = []
    lines = []

    async def job(one):
        starts.append(one.message_id)
        await trio.sleep(10)

    async def dial(host, port):
        if host != "balancer" or starts:
            raise OSError("unknown name")
        lines.append(await three.hosts.at("app").open_stream("n1", port))
        return AnyioStream(lines[-1])

    busy = Worker()
    spare = Worker()
    for worker in (busy, spare):
        worker.handler("t", group="g", concurrency=12)(job)
    async with connect_library(three.any, "balancer:9000", dial) as db, busy.running(db):
        await trio.sleep(2)
        async with three.library() as direct:
            await publish_everywhere(direct)
            await trio.sleep(2)
            async with spare.running(direct):
                assert len(starts) == 12
                assert relayed(three) == 2
                for line in lines:
                    await trio.aclose_forcefully(line)
                await trio.sleep(2)
                assert len(starts) == 24


async def test_a_lost_entry_address_is_redialled_within_the_reconnect_grace(three):
    async with through(three, "n1", silent=True) as db:
        await publish_everywhere(db)
        first = db._cluster._nodes.some
        await trio.sleep(10)
        await trio.aclose_forcefully(first._stream._stream)
        with trio.fail_after(0.4):
            while db._cluster._nodes._default.current in {first, None}:  # noqa: ASYNC110
                await trio.sleep(0.01)


async def test_another_cluster_of_the_same_name_gets_nothing(three):
    """The client's own machine has a cluster at the addresses that the remote one advertises."""
    async with unstarted_cluster(seed=100) as local:
        await local.start()
        await local.topic()

        async def dial(host, port):
            nodes, name = (three, "n1") if host == "tunnel" else (local, host)
            return AnyioStream(await nodes.hosts.at("app").open_stream(name, port))

        async with connect_library(three.any, "tunnel:9000", dial) as db:
            await publish_everywhere(db)
            await three["n1"].kill()
            await trio.sleep(3)
            await three["n1"].start()
            for number in range(12):
                await db.publish("t", b"", message_id=f"later{number}")
        async with local.library() as db:
            assert [one async for one in db.replay("t")] == []


async def test_a_forwarded_port_is_redialled_while_other_addresses_hang(three):
    async with through(three, "n1", silent=True) as db:
        await db.create_topic("u")
        await three["n1"].kill()
        await trio.sleep(1)
        await three["n1"].start()
        with trio.fail_after(1):
            await db.topics()


async def test_a_failover_is_found_while_the_dead_entry_nodes_address_hangs(three):
    async with three.library() as db:
        await db.create_topic("u")
        await db.publish("u", b"")
        leader = (await db.topic("u")).leaders[0].partition(":")[0]
    entries = sorted(NAMES, key=leader.__ne__)
    async with through(three, *entries, silent=True, dial_s=0.1) as db:
        await db.publish("u", b"")
        await three[leader].kill()
        await trio.sleep(0.1)
        with trio.fail_after(4.5):
            await db.publish("u", b"")


# With the most jitter, the fourth extra try follows the first dial after 4.6 s.
@pytest.mark.parametrize("answer_s", [4.7, 1000], ids=["slow", "frozen"])
async def test_a_reconnect_makes_four_extra_tries_in_all(three, answer_s):
    dials = []

    async def dial(host, port):
        if host != "balancer":
            await trio.sleep_forever()
        dials.append(trio.current_time())
        await trio.sleep(answer_s * (len(dials) > 1))
        return AnyioStream(await three.hosts.at("app").open_stream("n1", port))

    async with connect_library(three.any, "balancer:9000", dial) as db:
        await db.topic("t")
        await trio.aclose_forcefully(db._cluster._nodes.some._stream._stream)
        await trio.sleep(5)
        assert len(dials[1:]) == 5
        await trio.sleep(30)
        assert len(dials[6:]) <= 30 / 5  # Each replaces one that has timed out.


async def test_one_rejection_does_not_end_a_client_that_needs_no_relay(clock):
    reachable = {"n1"}
    async with secured_cluster(clock) as (nodes, _):

        async def dial(host, port):
            if (host := host.removesuffix(".alias")) not in reachable:
                raise ConnectionRefusedError
            return AnyioStream(await nodes.hosts.at("app").open_stream(host, port))

        async with connect_library(nodes.any, "n1.alias:9000", dial, token=ADMIN_TOKEN) as db:
            await db.topic("t")
            await nodes["n1"].kill()
            nodes["n1"].disk.write_file_atomic("/etc/admin.token", ADMIN_TOKEN.upper().encode())
            await nodes["n1"].start()
            await trio.sleep(5)
            reachable.add("n2")
            assert await db.topics()


async def test_the_entry_node_authenticates_first(clock):
    async with secured_cluster(clock) as (nodes, _):
        with pytest.raises(AuthError):
            await visit_node(nodes["n1"], "n9", "wrong")


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize("proof", ["token", "certificate"])
async def test_a_relayed_client_has_its_own_grants_and_address(tmp_path, caplog, proof):
    pki = Pki(tmp_path, *NAMES)
    async with unstarted_cluster(**pki.settings) as nodes:

        async def only_n1(host, port):
            return AnyioStream(
                await nodes.hosts.at("app").open_stream(host, port if host == "n1" else 1)
            )

        for node in nodes.nodes.values():
            require_login(node)
        await nodes.start()
        await trio.sleep(2)
        async with connect("n1", token=ADMIN_TOKEN, tls=pki.ca, stream_factory=only_n1) as admin:
            await admin.create_topic("t", 3)
            if proof == "token":
                login = {"tls": pki.ca, "token": await token_of(admin, "shop", "publish:t")}
            else:
                await admin.auth.create_user("shop", ["publish:t"], certificate="shop")
                login = {"tls": pki.client("shop")}
        await trio.sleep(1)
        async with connect("n1", stream_factory=only_n1, **login) as db:
            await publish_everywhere(db, bytes(300_000))
            connection = await db._cluster.node("n2:9000")
            assert connection.welcome.relayed_by == "n1"
            with pytest.raises(AuthError, match="'shop' needs administer"):
                await connection.call(m.DeleteTopic(0, "t"))
    *_, denial = (
        json.loads(one.message) for one in caplog.records if one.name == "chronosdb.audit"
    )
    assert denial["user"] == "shop"
    assert denial["address"] == "app"


async def test_a_relayed_connection_ends_with_its_user(clock):
    async with secured_cluster(clock) as (nodes, admin):
        token = await token_of(admin, "shop", "publish:t")
        await trio.sleep(1)
        await visit_node(nodes["n1"], "n2", token)
        await admin.auth.delete_user("shop")
        await trio.sleep(1)
        assert relayed(nodes) == 0


@pytest.mark.parametrize("name", ["n1", "n2"])
async def test_a_users_limit_applies_on_both_nodes(clock, name):
    async with secured_cluster(clock) as (nodes, admin):
        token = await token_of(admin, "shop", "publish:t", max_connections=1)
        await trio.sleep(1)
        await visit_node(nodes["n1"], "n2", token)
        with pytest.raises(Overloaded, match="max_connections=1"):
            await visit_node(nodes[name], "", token)


async def test_the_limit_on_connections_applies_on_both_nodes(clock):
    async with cluster(clock, max_connections=1) as nodes:
        await visit_node(nodes["n1"], "n2")
        for name in ("n1", "n2"):
            assert "max_connections" in (await visit_node(nodes["n3"], name)).greeting.reason
            await trio.sleep(10)


async def test_unread_bytes_are_bounded_and_charged_on_both_nodes(three):
    partition = three.any.view.topics["t"].leaders.index("n2")
    client = await visit_node(three["n1"], "n2")
    for number in range(20):
        await client.publish(event(f"m{number}", payload=bytes(500_000)), partition=partition)
    await client.subscribe()
    await trio.sleep(2)
    assert 0 < three["n1"].node.output.used <= 2**19
    assert 0 < three["n2"].node.output.used < 8 * 2**20
    await client.stream.aclose()
    await trio.sleep(6)
    assert [node.node.output.used for node in three.running] == [0, 0, 0]


async def test_the_target_learns_that_the_clients_host_is_down(three, monkeypatch):
    tunnels = []
    listener = three["n2"].mode.peers._listener
    serve = listener.serve_tunnel
    listener.serve_tunnel = lambda tunnel: tunnels.append(tunnel) or serve(tunnel)
    monkeypatch.setattr(Line, "host_answers", lambda _line: True)
    await visit_node(three["n1"], "n2")
    assert tunnels[0].host_answers() is True
    monkeypatch.setattr(Line, "host_answers", lambda line: line.remote_host() != "client")
    await trio.sleep(2)
    assert tunnels[0].host_answers() is False


async def test_a_workers_status_lists_the_partitions_out_of_its_reach(clock):
    worker = Worker()

    @worker.handler("t", group="g")
    async def handle(_event):
        pass

    async with cluster(clock, relay_clients=False) as nodes:
        topic = await nodes.topic()
        nodes.hosts.isolate("library", ["n2"])
        async with nodes.library() as db, trio.open_nursery() as tasks:
            tasks.start_soon(lambda: worker.run(db, signals=False))
            await trio.sleep(15)
            assert worker.status().unreachable == (("t", topic.leaders.index("n2")),)
            nodes.hosts.heal()
            await trio.sleep(5)
            assert worker.status().unreachable == ()
            worker.stop()


async def test_the_entry_node_drops_a_stalled_relay_when_it_needs_the_memory(three):
    partition = three.any.view.topics["t"].leaders.index("n2")
    client = await visit_node(three["n1"], "n2")
    await client.publish(event("m", payload=bytes(500_000)), partition=partition)
    output = three["n1"].node.output
    output.used += output.limit
    await client.subscribe()
    await trio.sleep(4)
    assert relayed(three) == 0


@pytest.mark.parametrize(("entry", "is_paused"), [("n1", True), ("n2", False)])
async def test_a_relayed_client_gets_no_events_while_its_pings_are_overdue(three, entry, is_paused):
    """To the target, an entry node that has lost power looks the same."""
    partition = three.any.view.topics["t"].leaders.index("n2")
    silent = await visit_node(three[entry], "n2")
    await silent.subscribe()
    await silent.call(m.Ping)
    await trio.sleep(6)
    producer = await visit_node(three["n2"], "n2")
    await producer.publish(event("m"), partition=partition)
    await trio.sleep(1)
    await silent.call(m.Ping)
    delivery = await silent.next_event()
    assert (delivery.sent_ms - delivery.published_ms > 500) == is_paused


async def test_a_new_subscriber_gets_no_events_once_its_relay_is_silent(three, monkeypatch):
    # A close would pass the cut in this network, although it cannot pass a node without power.
    monkeypatch.setattr("chronosdb.client.network.connection.RELAYED_DEAD_S", 60)
    partition = three.any.view.topics["t"].leaders.index("n2")
    direct = await visit_node(three["n2"], "n2")
    async with through(three, "n1") as db, db.consume("t", group="g", mode="shared") as events:
        with trio.move_on_after(0.5):
            await anext(events)
        three.hosts.isolate("app", ["n1"])
        await trio.sleep(6)
        await direct.publish(event("m"), partition=partition)
        await trio.sleep(0.5)
        await direct.subscribe()
        with trio.fail_after(1):
            assert (await direct.next_event()).attempt == 1
        three.hosts.heal()
