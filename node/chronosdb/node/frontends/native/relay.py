"""The entry node's part in relaying a client to a node that the client cannot dial.

The entry node only copies bytes. The target authenticates, authorizes and times out the client, as
it does any other.
"""

from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from typing import Final

import trio

from chronosdb.node.monitoring.metric import Metric, single_metric
from chronosdb.node.runtime.clocks.ticks import next_tick_s, wait_until
from chronosdb.node.runtime.network.streams import RelayStream, Stream
from chronosdb.node.runtime.resources.budget import STEP_BYTES, Budget, Share
from chronosdb.wire import Role, Session
from chronosdb.wire import messages as m

_WATCH_S: Final = 1.0
#: When one direction has ended, the other gets this long to finish.
_FINISH_S: Final = 5.0
_BROKEN: Final = (trio.BrokenResourceError, trio.ClosedResourceError)


class ConnectionRelay:
    """Relays a node's clients. `open_tunnel` connects to a named node, or raises ChronosError."""

    def __init__(
        self,
        open_tunnel: Callable[[str], Awaitable[RelayStream]],
        requests: Budget,
        responses: Budget,
    ) -> None:
        self._open_tunnel = open_tunnel
        self._requests = requests
        self._responses = responses
        self.connections = 0

    def metric(self) -> Metric:
        """Describe the open relayed connections."""
        text = "Client connections that this node relays to other nodes."
        return single_metric("relayed_connections", text, self.connections)

    async def run(self, client: Stream, hello: m.Hello, on_open: Callable[[], None]) -> None:
        """Relay a client until either side closes. After `on_open`, nothing else may write to it.

        Raises:
            ChronosError: the wanted node cannot be reached. Nothing has been sent to the client.
        """
        tunnel = await self._open_tunnel(hello.node)
        self.connections += 1
        try:
            on_open()
            await tunnel.describe(client)
            # Without the node's name, the target cannot relay it again.
            await tunnel.send_all(Session(Role.CLIENT).send(hello.to("")))
            async with trio.open_nursery() as watching:
                scope = watching.cancel_scope
                watching.start_soon(_watch, tunnel, scope)
                watching.start_soon(_report, client, tunnel, scope)
                async with trio.open_nursery() as copying:
                    copying.start_soon(_copy, client, tunnel, self._requests, scope)
                    copying.start_soon(_copy, tunnel, client, self._responses, scope)
                scope.cancel()
        finally:
            self.connections -= 1
            # A request must not arrive minutes after the client has given it up.
            tunnel.discard_unsent_on_close()
            await trio.aclose_forcefully(tunnel)


async def _copy(source: Stream, sink: Stream, budget: Budget, scope: trio.CancelScope) -> None:
    """Copy one direction. Nothing more is read while `sink` has not taken the last read."""
    rest = b""

    def forward(data: bytes | bytearray | memoryview) -> bool:
        nonlocal rest
        view = memoryview(data)
        rest = bytes(view[sink.send_now(view) :])
        return not rest

    with closing(Share(budget, scope.cancel)) as share, suppress(*_BROKEN):
        while await source.receive_while(forward):
            share.resize(len(rest) + STEP_BYTES)  # The streams buffer about one more read.
            await sink.send_all(rest)
            rest = b""
            share.resize(0)
    _finish_soon(scope)
    with suppress(*_BROKEN):
        await sink.send_eof()
    # Unread input would turn the close into a reset, which can lose the other direction's end.
    with suppress(*_BROKEN):
        await source.receive_while(lambda _data: True)


async def _watch(tunnel: RelayStream, scope: trio.CancelScope) -> None:
    """End the relay when the target is gone."""
    while tunnel.is_linked():
        await wait_until(next_tick_s(_WATCH_S))
    scope.cancel()


async def _report(client: Stream, tunnel: RelayStream, scope: trio.CancelScope) -> None:
    """Keep the target informed about the client's host.

    These writes also reveal that the target has closed, while a stalled client holds up reading.
    """
    with suppress(*_BROKEN):
        while True:
            await wait_until(next_tick_s(_WATCH_S))
            await tunnel.describe(client)
    _finish_soon(scope)


def _finish_soon(scope: trio.CancelScope) -> None:
    scope.deadline = min(scope.deadline, trio.current_time() + _FINISH_S)
