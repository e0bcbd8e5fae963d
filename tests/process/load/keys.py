"""The clients and the endpoint of `tests.proof.keys`, for a load on real processes."""

import socket
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from tests.process.load import work
from tests.process.load.world import World
from tests.proof.keys import Keys
from tests.proof.recorded import Recorded

_SEGMENT_BYTES: Final = 1_000_000
_FINISH_S: Final = 120.0


class Endpoint:
    """The webhook's port, which is bound before the nodes start so that they can allow it."""

    def __init__(self) -> None:
        self.socket = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self.socket.getsockname()[1]}"
        self.options = ("--webhook-allow", self.url, "--webhook-allow-net", "127.0.0.1/32")


class KeysWorkload:
    """The workload in one run. It has no webhook if the nodes cannot reach an `endpoint`."""

    def __init__(self, world: World, endpoint: Endpoint | None) -> None:
        self._world = world
        self._endpoint = endpoint
        self._keys = Keys(world.recorder, world.rng("keys"), _SEGMENT_BYTES)

    async def start(self, nursery: trio.Nursery, **settings: int) -> None:
        """Create the topics, and start the endpoint and the consumer in `nursery`."""
        async with self._world.client("admin") as db:
            await self._keys.create(db.client, self._endpoint and self._endpoint.url, **settings)
        if self._endpoint is not None:
            listener = trio.SocketListener(trio.socket.from_stdlib_socket(self._endpoint.socket))
            nursery.start_soon(trio.serve_listeners, self._keys.receiver.serve, [listener])
        nursery.start_soon(work.steps, self._world, self._fail_events, "mail")

    async def serve_users(self, db: Recorded) -> None:
        await self._keys.serve_user(db.client)
        await trio.sleep(0.2)

    async def change_balances(self, db: Recorded) -> None:
        await self._keys.change_balance(db.client)
        await trio.sleep(0.1)

    async def _fail_events(self, db: Recorded) -> None:
        await self._keys.fail_events(db.client)

    async def finish(self, data_dirs: Iterable[Path]) -> list[str]:
        """Wait for the webhook and the erasures, and search the nodes' files. Return any problem."""
        with trio.move_on_after(_FINISH_S) as limit:
            async with self._world.client("keys") as db:
                await self._keys.finish(db.client)
        if limit.cancelled_caught:
            return [f"a webhook or an erasure did not finish within {_FINISH_S:g} s"]
        self._keys.search(_files(data_dirs))
        return []


def _files(directories: Iterable[Path]) -> Iterable[tuple[str, bytes]]:
    for path in (path for directory in directories for path in directory.rglob("*")):
        with suppress(FileNotFoundError, IsADirectoryError):  # The nodes are running.
            yield str(path), path.read_bytes()
