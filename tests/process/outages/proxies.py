"""TCP proxies between the clients and a node, as a sidecar or a load balancer is."""

from contextlib import suppress

import trio

from tests.process.harness import free_port


class Proxy:
    """Forwards a port to a node's. While it is stopped, connections are refused."""

    def __init__(self, nursery: trio.Nursery, target: int) -> None:
        self.address = f"127.0.0.1:{free_port()}"
        self.target = target
        self._nursery = nursery
        self._scope = trio.CancelScope()

    async def start(self) -> None:
        await self._nursery.start(self._serve)

    def stop(self) -> None:
        """Close the port and all connections."""
        self._scope.cancel()

    async def _serve(self, task_status: trio.TaskStatus[object]) -> None:
        port = int(self.address.rpartition(":")[2])
        with trio.CancelScope() as self._scope:
            await trio.serve_tcp(self._carry, port, host="127.0.0.1", task_status=task_status)

    async def _carry(self, near: trio.SocketStream) -> None:
        with suppress(OSError):
            far = await trio.open_tcp_stream("127.0.0.1", self.target)
            async with far, trio.open_nursery() as both:
                both.start_soon(_copy, both.cancel_scope, near, far)
                both.start_soon(_copy, both.cancel_scope, far, near)


async def _copy(
    scope: trio.CancelScope, source: trio.SocketStream, sink: trio.SocketStream
) -> None:
    with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
        async for data in source:
            await sink.send_all(data)
    scope.cancel()
