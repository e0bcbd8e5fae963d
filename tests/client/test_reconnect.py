import anyio
import pytest

from chronosdb.client import AuthError, ConnectionLost, LeaseLost, NotFound
from chronosdb.client import connect as connect_function
from chronosdb.client.network.connection import DEAD_S, QUIET_S
from chronosdb.wire import messages as m
from tests.client.fake_node import (
    FakeNode,
    Peer,
    client_of,
    cuts,
    fails_with,
    node_and_client,
    on_fake_node,
    one_delivery,
    running_node,
    settled,
    stays_silent,
)
from tests.client.virtual_time import block, both_backends


@on_fake_node
async def test_requests_survive_a_lost_connection(node, db) -> None:
    for kind, request in (
        (m.Ping, db.ping),
        (m.ListTopics, db.topics),
        (m.Get, lambda: db.get("orders", "x")),
        (m.Publish, lambda: db.publish("orders", b"")),
    ):
        node.script(kind, cuts)
        await request()
    assert len(node.got(m.Hello)) == 5


@both_backends
async def test_request_waits_out_a_short_outage() -> None:
    async with node_and_client() as (node, db), anyio.create_task_group() as tasks:
        node.down = True
        node.cut_all()
        tasks.start_soon(db.publish, "orders", b"")
        await anyio.sleep(8)
        assert not node.got(m.Publish)
        node.down = False
        await anyio.sleep(2)
        assert node.got(m.Publish)


@on_fake_node
async def test_attempts_to_reconnect_are_spaced_out(node) -> None:
    node.down = True
    node.cut_all()
    await anyio.sleep(60)
    assert 25 <= len(node.dialled) <= 40


@on_fake_node
async def test_a_node_that_drops_every_connection_is_not_hammered(node) -> None:
    def greet_and_cut(peer: Peer, message: m.Message) -> None:
        node._answer(peer, message)
        peer.cut()

    node.script(m.Hello, *[greet_and_cut] * 1000)
    node.cut_all()
    await anyio.sleep(60)
    assert 25 <= len(node.dialled) <= 40


@both_backends
async def test_another_node_takes_over_when_the_first_is_gone() -> None:
    async with running_node() as one, running_node() as two:

        async def dial(host: str, port: int) -> anyio.abc.ByteStream:
            return await (one if host == "n1" else two).dial(host, port)

        async with connect_function("n1,n2", stream_factory=dial) as db:
            await db.create_topic("on-one")
            one.down = True
            one.cut_all()
            assert await db.topics() == []
            assert two.got(m.ListTopics)


@on_fake_node
async def test_permanent_rejection_stops_reconnecting(node, db) -> None:
    async with db.consume("orders", group="g") as events:
        node.script(m.Hello, *[fails_with(AuthError("token revoked"))] * 9)
        node.cut_all()
        for attempt in (anext(events), db.ping(), db.ping()):
            with pytest.raises(AuthError, match="token revoked"):
                await attempt
    assert len(node.dialled) == 2


@on_fake_node
async def test_interrupted_ack_is_retried(node, db) -> None:
    await db.publish("orders", b"")
    async with db.consume("orders", group="g") as events:
        ev = await anext(events)
        node.script(m.Ack, cuts)
        await ev.ack()
        assert settled(node) == {0}


@on_fake_node
async def test_interrupted_nack_raises_lease_lost_if_the_node_has_ended_the_lease(node, db) -> None:
    await db.publish("orders", b"")
    async with db.consume("orders", group="g") as events:
        ev = await anext(events)
        node.script(m.Nack, cuts)
        with pytest.raises(LeaseLost):
            await ev.nack()


@both_backends
async def test_topic_deleted_during_a_reconnect_ends_iteration() -> None:
    async with node_and_client() as (node, db), db.consume("orders", group="g") as events:
        node.topics.clear()
        node.cut_all()
        for _ in range(2):
            with pytest.raises(NotFound, match="no topic orders"):
                await anext(events)


@on_fake_node
async def test_closing_by_the_node_leads_to_a_new_connection(node, db) -> None:
    node.script(m.Ping, lambda peer, _: peer.send(m.Closing("restart")))
    await db.ping()
    assert len(node.got(m.Hello)) == 2


@on_fake_node
async def test_garbage_ends_the_connection_and_not_the_client(node, db) -> None:
    node.peers[0].send_bytes(b"\xff" * 100)
    await anyio.wait_all_tasks_blocked()
    await db.ping()
    assert len(node.got(m.Hello)) == 2


@on_fake_node
async def test_proxy_error_page_does_not_stop_reconnecting(node, db) -> None:
    node.script(m.Hello, *[lambda peer, _: peer.send_bytes(b"HTTP/1.1 502 Bad Gateway")] * 3)
    node.cut_all()
    assert await db.ping() >= 0


@on_fake_node
async def test_an_idle_connection_is_kept_alive(node) -> None:
    await anyio.sleep(5 * QUIET_S + 1)
    assert len(node.got(m.Ping)) == 5
    assert len(node.got(m.Hello)) == 1


@on_fake_node
async def test_a_busy_connection_is_not_pinged(node, db) -> None:
    for _ in range(30):
        await anyio.sleep(1)
        await db.topics()
    assert not node.got(m.Ping)


@on_fake_node
async def test_receive_only_client_sends_pings(node) -> None:
    """Otherwise the node would time the client out."""
    heard = len(node.received)
    for _ in range(25):
        await anyio.sleep(1)
        node.peers[0].send(one_delivery())
    assert [type(message) for message in node.received[heard:]] == [m.Ping, m.Ping]


@on_fake_node
async def test_unresponsive_connection_is_replaced(node, db) -> None:
    node.script(m.Ping, stays_silent)
    await anyio.sleep(DEAD_S + 1)
    assert len(node.got(m.Hello)) == 2
    await db.ping()


@on_fake_node
async def test_a_program_that_blocks_the_event_loop_keeps_its_connection(node, db) -> None:
    for _ in range(10):
        block(2 * DEAD_S)
        await db.ping()
        await anyio.sleep(1)
    assert len(node.got(m.Hello)) == 1


@on_fake_node
async def test_a_thawed_program_soon_replaces_a_forgotten_connection(node, db) -> None:
    node.script(m.Ping, stays_silent, stays_silent)
    block(2 * QUIET_S)
    began_s = anyio.current_time()
    await db.ping()
    assert anyio.current_time() - began_s < 3
    assert len(node.got(m.Hello)) == 2


@on_fake_node
async def test_a_ping_of_the_node_is_answered(node) -> None:
    node.peers[0].send(m.Ping(9))
    await anyio.wait_all_tasks_blocked()
    assert node.got(m.Pong) == [m.Pong(9, node.now_ms)]


@on_fake_node
async def test_a_cancelled_request_leaves_the_connection_usable(node, db) -> None:
    held: list[tuple[Peer, m.Message]] = []
    node.script(m.Ping, lambda peer, ping: held.append((peer, ping)))
    with anyio.move_on_after(1):
        await db.ping()
    [(peer, ping)] = held
    node.handle(peer, ping)  # A late response to the cancelled request.
    await db.ping()
    assert len(node.got(m.Hello)) == 1


@both_backends
async def test_a_cancelled_client_closes_its_connection() -> None:
    async with running_node() as node:
        with anyio.move_on_after(1):
            async with client_of(node), client_of(node):
                await anyio.sleep_forever()
        await anyio.wait_all_tasks_blocked()
        assert not node.peers


@on_fake_node
async def test_a_cancelled_publish_may_be_repeated_by_its_id(node, db) -> None:
    node.script(m.Publish, lambda _, message: store_only(node, message))
    with anyio.move_on_after(1):
        await db.publish("orders", b"x", message_id="a")
    assert (await db.publish("orders", b"x", message_id="a")).duplicate


def store_only(node: FakeNode, message: m.Message) -> None:
    """Store the batch without responding."""
    assert isinstance(message, m.Publish)
    node._publish(message)


@on_fake_node
async def test_leaving_during_an_outage_does_not_hang(node, db) -> None:
    async with db.consume("orders", group="g"):
        node.down = True
        node.cut_all()
        await anyio.sleep(3)
        started_s = anyio.current_time()
    assert anyio.current_time() - started_s <= 2


@on_fake_node
async def test_connection_error_states_its_cause(node, db) -> None:
    node.down = True
    node.peers[0].send(m.Closing("maintenance"))
    await anyio.wait_all_tasks_blocked()
    with pytest.raises(ConnectionLost, match="connection refused"):
        await db.ping()
