"""The proxies that cut the links of a local cluster."""

import trio

from chronosdb.node.peers.frames import framed
from chronosdb.node.peers.handshake import LocalNode, OutboundHandshake
from chronosdb.node.peers.membership import PeerList
from tests.process.cluster_network import Cables
from tests.process.harness import free_port


async def test_a_cut_link_holds_data_until_it_is_restored() -> None:
    """No data is lost, and the opposite direction keeps working."""
    cables = Cables()
    port = free_port()
    listen = free_port()
    hello = _hello("n1")

    async def echo(stream: trio.SocketStream) -> None:
        while data := await stream.receive_some():
            await stream.send_all(data)

    async with trio.open_nursery() as nursery:
        await nursery.start(trio.serve_tcp, echo, port)
        await nursery.start(cables.forward, "n2", listen, port)
        async with await trio.open_tcp_stream("127.0.0.1", listen) as stream:
            await stream.send_all(hello)
            assert await stream.receive_some() == hello
            cables.cut("n2", "n1")
            await stream.send_all(b"heard, not answered")
            with trio.move_on_after(0.05) as waiting:
                await stream.receive_some()
            assert waiting.cancelled_caught
            cables.mend()
            assert await stream.receive_some() == b"heard, not answered"
        nursery.cancel_scope.cancel()


def _hello(sender: str) -> bytes:
    me = LocalNode("c1", sender, "birth", b"")
    return framed(OutboundHandshake(me, "n2", PeerList({}), bytes(32)).hello)
