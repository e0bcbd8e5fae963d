"""Typed requests to other nodes on behalf of a client.

A remote error is raised as if the client had contacted that node directly. A request that times out
may still have been executed, so every request must be safe to retry.
"""

import logging
from collections.abc import Awaitable, Callable
from typing import Any, Final

import trio

from chronosdb.node.peers import fanout_messages as f
from chronosdb.node.peers.frames import FRAME_BYTES_MAX
from chronosdb.node.peers.rpc import RpcEndpoint, RpcFailed
from chronosdb.node.runtime import errors
from chronosdb.node.runtime.resources.gc_tuning import drop_frames
from chronosdb.raft import ClusterView, NodeState, RaftError
from chronosdb.wal import WalError
from chronosdb.wire import messages as m
from chronosdb.wire.errors import (
    ChronosError,
    InvalidArgument,
    Overloaded,
    ProtocolError,
    Timeout,
    error_from_wire,
)

logger = logging.getLogger(__name__)

RESPONSE_TIMEOUT_MS: Final = 3_000
#: Space reserved in a frame for the RPC envelope.
_CALL_BYTES: Final = 4096

Handler = Callable[[str, Any], Awaitable[m.Message]]


class Fanout:
    """Sends typed requests to one or many nodes, and serves their requests."""

    def __init__(self, me: str, view: Callable[[], ClusterView], calls: RpcEndpoint | None) -> None:
        self.me = me
        #: False for a standalone node without workers: all requests are local, and none times out.
        self.has_peers = calls is not None
        self._view = view
        self._calls = calls
        self._handlers: dict[type, Handler] = {}
        if calls is not None:
            calls.serve("request", self._serve)

    def nodes(self) -> list[str]:
        """Return the sorted names of the nodes that are neither fenced nor removed."""
        if not self.has_peers:
            return [self.me]
        states = {NodeState.ALIVE, NodeState.DRAINING, NodeState.LOST}
        return sorted({name for name, node in self._view().nodes.items() if node.state in states})

    def has_node(self, node: str) -> bool:
        """Return True unless the node has been removed."""
        known = self._view().nodes.get(node)
        return known is None or not known.has_left

    def watch_losses(self, on_lost: Callable[[str], None]) -> None:
        """See `RpcEndpoint.watch_losses`."""
        if self._calls is not None:
            self._calls.watch_losses(on_lost)

    def serve[Q: m.Message](
        self, kind: type[Q], handler: Callable[[str, Q], Awaitable[m.Message]]
    ) -> None:
        """Register `handler(sender, message)` for requests of type `kind`."""
        assert kind not in self._handlers, kind
        self._handlers[kind] = handler

    async def request[A: m.Message](
        self,
        node: str,
        message: m.Message,
        response_type: type[A],
        *,
        within_ms: int = RESPONSE_TIMEOUT_MS,
        bundled: bool = False,
    ) -> A:
        """Send a request to `node`, which may be this node, and return the response.

        With `bundled`, it may share a frame with the other requests of this turn; see `rpc.py`.

        Raises:
            ChronosError: the node returned an error or a malformed response.
            Timeout: the node is unreachable or did not respond in time.
            InvalidArgument: the message exceeds the peer frame limit.
        """
        if self._calls is None:
            assert node == self.me, node
            return _expected(node, response_type, await self._dispatch(self.me, message))
        within_s = within_ms / 1000
        if node == self.me:
            with trio.move_on_after(within_s):
                return _expected(node, response_type, await self._dispatch(self.me, message))
        else:
            envelope = f.encode(f.RequestEnvelope(within_ms, message))
            _check_size(envelope)
            body = None
            try:
                if bundled:
                    body = await self._calls.request_bundled(node, "request", envelope, within_s)
                else:
                    with trio.move_on_after(within_s):
                        body = await self._calls.request(node, "request", envelope)
            except RpcFailed as error:
                raise Timeout(f"a request to another node failed: {error}; try again") from None
            if body is not None:
                return _expected(node, response_type, f.decode_response(node, body))
        raise Timeout(f"node {node} did not answer within {within_ms} ms; try again")

    async def request_all[A: m.Message](
        self, message: m.Message, response_type: type[A], *, within_ms: int = RESPONSE_TIMEOUT_MS
    ) -> dict[str, A | ChronosError]:
        """Send a request to all unfenced nodes concurrently; return each response or error."""
        return await self.each(self.nodes(), message, response_type, within_ms=within_ms)

    async def each[A: m.Message](
        self,
        nodes: list[str],
        message: m.Message,
        response_type: type[A],
        *,
        within_ms: int = RESPONSE_TIMEOUT_MS,
    ) -> dict[str, A | ChronosError]:
        """Send a request to the given nodes concurrently; return each response or error."""
        responses: dict[str, A | ChronosError] = {}

        async def collect(node: str) -> None:
            try:
                responses[node] = await self.request(
                    node, message, response_type, within_ms=within_ms
                )
            except ChronosError as error:
                drop_frames(error)
                responses[node] = error

        if len(nodes) == 1:
            await trio.lowlevel.checkpoint()
            await collect(nodes[0])
            return responses
        async with trio.open_nursery() as nursery:
            for node in nodes:
                nursery.start_soon(collect, node)
        return dict(sorted(responses.items()))

    async def _dispatch(self, sender: str, message: m.Message) -> m.Message:
        handler = self._handlers.get(type(message))
        if handler is None:
            raise Overloaded(f"node {self.me} is starting; try again")
        try:
            return await handler(sender, message)
        except WalError as error:
            logger.warning("storage error while serving a request from node %s: %s", sender, error)
            raise errors.from_log_error(error) from None

    async def _serve(self, peer: str, body: bytes) -> bytes:
        response = f.encode(await self._respond(peer, body))
        try:
            _check_size(response)
        except InvalidArgument as error:
            return f.encode(_failed(error))
        return response

    async def _respond(self, peer: str, body: bytes) -> m.Message:
        try:
            envelope = f.decode_request(peer, body)
        except ProtocolError as error:
            return _failed(error)
        with trio.move_on_after(envelope.within_ms / 1000):
            try:
                response = await self._dispatch(peer, envelope.message)
            except ChronosError as error:
                return _failed(error)
            except OSError, RaftError:
                raise  # A failed disk stops the node.
            except Exception:
                # As in the front ends, a bug that one client's request hits must not stop the node.
                logger.exception("unexpected error in a request from node %s", peer)
                return _failed(ChronosError(f"unexpected error on node {self.me}; see its log"))
            return response
        return _failed(
            Timeout(f"the request timed out on node {self.me} after {envelope.within_ms} ms")
        )


def _check_size(body: bytes) -> None:
    if len(body) > FRAME_BYTES_MAX - _CALL_BYTES:
        raise InvalidArgument(f"a message of {len(body)} bytes is too large to send between nodes")


def _expected[A: m.Message](node: str, kind: type[A], response: m.Message) -> A:
    match response:
        case m.Failed():
            raise error_from_wire(
                response.code,
                response.message,
                retryable=response.retryable,
                details=response.details,
            )
        case _ if isinstance(response, kind):
            return response
    raise ProtocolError(f"expected {kind.__name__} from node {node}, got {type(response).__name__}")


def _failed(error: ChronosError) -> m.Failed:
    drop_frames(error)
    return m.Failed(f.NO_REQUEST, error.code, error.message, error.retryable, error.details)
