"""Connections between simulated machines."""

import errno
from math import inf

import anyio
import pytest
import trio

from chronosdb.testing.network import AnyioStream
from chronosdb.testing.random_source import Random
from tests.simulation.network import Network
from tests.simulation.trace import Trace
from tests.simulation.virtual_time import in_virtual_time


async def pair(network: Network) -> tuple[AnyioStream, trio.abc.HalfCloseableStream]:
    """Connect "a" to "b" and return both ends."""
    [listener] = await network.interface("b").listen("b", 9000)
    return AnyioStream(await network.dial("a", "b", 9000)), await listener.accept()


@pytest.fixture
def network() -> Network:
    """A network with a latency of one second in each direction and no jitter."""
    one = Network(Trace(trio.current_time), Random(0), short_reads=0)
    for way in (("a", "b"), ("b", "a")):
        link = one.link(*way)
        link.latency_s = 1.0
        link.jitter_s = 0.0
    return one


@in_virtual_time
async def test_bytes_arrive_in_order_one_latency_later(network: Network) -> None:
    a, b = await pair(network)
    began_s = trio.current_time()
    await a.send(b"one")
    await trio.sleep(0.5)
    await a.send(b"two")
    assert await b.receive_some() == b"one"
    assert trio.current_time() - began_s == pytest.approx(1.0, abs=0.001)
    assert await b.receive_some() == b"two"
    assert trio.current_time() - began_s == pytest.approx(1.5, abs=0.001)


@in_virtual_time
async def test_a_blocked_link_delays_data_without_losing_it(network: Network) -> None:
    """The opposite direction stays open."""
    a, b = await pair(network)
    network.block("a", "b", True)
    await a.send(b"late")
    await b.send_all(b"now")
    assert await a.receive() == b"now"
    with trio.move_on_after(60):
        await b.receive_some()
    network.block("a", "b", False)
    assert await b.receive_some() == b"late"


@in_virtual_time
async def test_a_connection_breaks_after_the_chosen_byte(network: Network) -> None:
    """Earlier bytes arrive, and then both ends get an error."""
    a, b = await pair(network)
    [connection] = network.connections("b")
    connection.there.breaks_after = 5
    await a.send(b"0123")
    await a.send(b"4567")
    assert [await b.receive_some(4), await b.receive_some()] == [b"0123", b"4"]
    with pytest.raises(trio.BrokenResourceError):
        await b.receive_some()
    with pytest.raises(anyio.BrokenResourceError):
        await a.receive()


@in_virtual_time
async def test_a_machine_without_power_does_not_respond(network: Network) -> None:
    """Peers hang until the power returns, and then their connections are reset."""
    a, _ = await pair(network)
    network.power_lost("b")
    with trio.move_on_after(3600) as patience:
        await a.receive()
    assert patience.cancelled_caught
    with trio.move_on_after(60) as patience:
        await network.dial("a", "b", 9000)
    assert patience.cancelled_caught
    network.power_back("b")
    with pytest.raises(anyio.BrokenResourceError):
        await a.receive()
    with pytest.raises(ConnectionRefusedError):
        await network.dial("a", "b", 9000)


@in_virtual_time
async def test_a_close_arrives_after_the_sent_data(network: Network) -> None:
    a, b = await pair(network)
    await a.send(b"last words")
    await a.aclose()
    assert await b.receive_some() == b"last words"
    assert await b.receive_some() == b""
    with pytest.raises(trio.BrokenResourceError):
        await b.send_all(b"too late")


@in_virtual_time
async def test_a_machine_listens_on_several_ports(network: Network) -> None:
    node = network.interface("b")
    [clients] = await node.listen("b", 9000)
    [peers] = await node.listen("b", 9001)
    here = await network.interface("a").open_stream("b", 9001)
    there = await peers.accept()
    await here.send_all(b"peer")
    assert await there.receive_some() == b"peer"
    with trio.move_on_after(60) as patience:
        await clients.accept()
    assert patience.cancelled_caught
    with pytest.raises(ConnectionRefusedError):
        await network.dial("a", "b", 9002)


async def is_quiet(stream: trio.abc.Stream) -> bool:
    with trio.move_on_after(60) as patience:
        await stream.receive_some()
    return patience.cancelled_caught


@in_virtual_time
async def test_a_lost_packet_holds_up_all_that_follows_it(network: Network) -> None:
    a, b = await pair(network)
    network.limit_packets("a", "b", 5)
    for data in (b"small", b"too large", b"."):
        await a.send(data)
    assert await b.receive_some() == b"small"
    assert await is_quiet(b)
    network.limit_packets("a", "b", inf)
    assert await b.receive_some() == b"too large."


@in_virtual_time
async def test_a_lost_packet_holds_up_no_other_connection(network: Network) -> None:
    stuck, _ = await pair(network)
    network.limit_packets("a", "b", 5)
    await stuck.send(b"too large")
    a, b = await pair(network)
    await a.send(b"small")
    assert await b.receive_some() == b"small"


@in_virtual_time
async def test_a_silent_connection_passes_neither_data_nor_its_end(network: Network) -> None:
    a, b = await pair(network)
    [connection] = network.dialled("a", "b")
    connection.silence()
    await a.send(b"late")
    await a.aclose()
    await b.send_all(b"unheard")
    assert await is_quiet(b)
    connection.retransmit()
    assert await b.receive_some() == b"late"


@pytest.mark.parametrize("cause", ["kill", "firewall"])
@in_virtual_time
async def test_a_firewall_resets_and_refuses_as_a_killed_process_does(
    network: Network, cause: str
) -> None:
    a, _ = await pair(network)
    began_s = trio.current_time()
    if cause == "kill":
        network.process_ended("b")
    else:
        network.reject("a", "b", True)
    with pytest.raises(anyio.BrokenResourceError):
        await a.receive()
    assert trio.current_time() == began_s
    with pytest.raises(ConnectionRefusedError) as refused:
        await network.dial("a", "b", 9000)
    assert refused.value.errno == errno.ECONNREFUSED
