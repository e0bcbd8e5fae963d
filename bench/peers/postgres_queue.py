"""PostgreSQL as an application uses it for a day's work: through psycopg, with standbys."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

import anyio

from bench.errors import BenchError
from bench.host import free_ports
from bench.lab import Lab
from bench.peers.item import Item
from bench.peers.postgres import POLL_S, TAKE, TAKE_ROWS, Postgres, Standby
from bench.peers.server import Server

#: The size of the publisher's connection pool.
_POOL: Final = 32
_INSERT: Final = "INSERT INTO event VALUES (%s, %s, %b) ON CONFLICT DO NOTHING"


@dataclass(frozen=True)
class PostgresQueue:
    """A client of one table, which stands for all topics."""

    port: int

    @asynccontextmanager
    async def publisher(self) -> AsyncIterator[Callable[[Item], Awaitable[None]]]:
        """Yield a function that stores one event in a transaction of its own."""
        pool: asyncio.Queue[Any] = asyncio.Queue()

        async def publish(one: Item) -> None:
            due = datetime.fromtimestamp(one.due_ms / 1000, UTC)
            link = await pool.get()
            try:
                await link.execute(_INSERT, (one.number, due, one.payload))
            finally:
                pool.put_nowait(link)

        async with AsyncExitStack() as links:
            for _ in range(_POOL):
                pool.put_nowait(await links.enter_async_context(self._link(autocommit=True)))
            yield publish

    async def consume(self, received: Callable[[bytes], None]) -> None:
        """Poll until cancelled. Each deletion is committed after `received` has the payloads."""
        async with self._link(autocommit=False) as link:
            # The planner's statistics are those of an empty table.
            await link.execute("SET enable_seqscan = off")
            while True:
                with anyio.CancelScope(shield=True):
                    rows = await (await link.execute(TAKE, binary=True)).fetchall()
                    for (payload,) in rows:
                        received(payload)
                    await link.commit()
                await asyncio.sleep(POLL_S if len(rows) < TAKE_ROWS else 0)

    @asynccontextmanager
    async def _link(self, *, autocommit: bool) -> AsyncIterator[Any]:
        import psycopg  # noqa: PLC0415 - optional dependency

        words = f"host=127.0.0.1 port={self.port} user=postgres sslmode=disable"
        try:
            async with await psycopg.AsyncConnection.connect(words, autocommit=autocommit) as link:
                yield link
        except psycopg.Error as error:
            raise BenchError(f"PostgreSQL error: {error}") from None


@contextmanager
def serving(lab: Lab, nodes: int) -> Iterator[tuple[PostgresQueue, Callable[[], list[float]]]]:
    """Start a primary and `nodes - 1` standbys; yield a client and a gauge of their CPU seconds.

    With standbys, one of them must have synced a commit before it is confirmed.
    """
    first, *others = free_ports(nodes)
    primary = Postgres(first)
    servers = []
    with ExitStack() as stack:
        for peer in (primary, *(Standby(port, first) for port in others)):
            home = stack.enter_context(lab.home())
            peer.prepare(home)
            servers.append(server := Server(peer, home))
            stack.callback(server.kill)
            server.start(durable=True)
        if others:
            primary.require_a_standby()
        primary.setup()
        yield PostgresQueue(first), lambda: [server.cpu_s() for server in servers]
