"""Ordinary bodies of asyncio handlers, each of which holds something while it waits.

A body is an async context manager that yields two functions. The first does the work, and waits in
`call.block`. The second tells whether everything that the work held is free again.
"""

import asyncio
import sys
import threading
from contextlib import aclosing, asynccontextmanager, suppress
from functools import partial
from itertools import count

import anyio
import anyio.to_thread
import httpx
import psycopg_pool
import redis.asyncio
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

_numbers = count(1)


class Lock:
    """A lock whose release takes some rounds of the event loop, as a request to a server does."""

    is_free = True

    async def __aenter__(self):
        self.is_free = False

    async def __aexit__(self, *_error):
        for _ in range(3):
            await asyncio.sleep(0.001)
        self.is_free = True


def forever():
    return asyncio.sleep(3600)


def all_free(*locks):
    async def are_free():
        return all(lock.is_free for lock in locks)

    return are_free


@asynccontextmanager
async def redis_lock(url):
    name = f"lock{next(_numbers)}"
    async with redis.asyncio.from_url(url, socket_timeout=None) as client:

        async def work(call):
            async with client.lock(name, timeout=3600):
                await call.block(lambda: client.blpop([f"{name}:never"]))

        async def is_free():
            return not await client.exists(name)

        yield work, is_free


@asynccontextmanager
async def psycopg_transaction(dsn):
    key = next(_numbers)
    async with psycopg_pool.AsyncConnectionPool(dsn, min_size=1, open=False) as pool:

        async def work(call):
            async with pool.connection() as connection, connection.transaction():
                await connection.execute(f"SELECT pg_advisory_xact_lock({key})")
                await call.block(lambda: connection.execute("SELECT pg_sleep(3600)"))

        # This needs the pool's only connection.
        async def is_free():
            async with pool.connection() as connection:
                return not await (await connection.execute(_lock_query(key))).fetchall()

        yield work, is_free


@asynccontextmanager
async def sqlalchemy_transaction(dsn):
    key = next(_numbers)
    engine = create_async_engine(dsn.replace("postgresql:", "postgresql+asyncpg:"))

    async def work(call):
        async with engine.begin() as connection:
            await connection.execute(text(f"SELECT pg_advisory_xact_lock({key})"))
            await call.block(lambda: connection.execute(text("SELECT pg_sleep(3600)")))

    async def is_free():
        async with engine.connect() as connection:
            locks = (await connection.execute(text(_lock_query(key)))).all()
        return not locks and not engine.pool.checkedout()

    try:
        yield work, is_free
    finally:
        await engine.dispose()


def _lock_query(key):
    return f"SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND objid = {key}"


@asynccontextmanager
async def httpx_requests():
    """Start a remote export, wait for it, and delete it, over a pool of one connection."""
    exports = set()

    async def serve(reader, writer):
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                method = (await reader.readuntil(b"\r\n\r\n")).split()[0]
                if method != b"GET":
                    (exports.add if method == b"PUT" else exports.discard)(1)
                    writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
    options = {"limits": httpx.Limits(max_connections=1), "trust_env": False, "verify": False}
    async with server, httpx.AsyncClient(timeout=3600, **options) as client:

        async def work(call):
            await client.put(url)
            try:
                await call.block(lambda: client.get(url))
            finally:
                await client.delete(url)

        async def is_free():
            return not exports

        yield work, is_free


@asynccontextmanager
async def subprocess():
    codes = []

    async def work(call):
        pipe = asyncio.subprocess.PIPE
        child = await asyncio.create_subprocess_exec(sys.executable, "-Sc", "input()", stdin=pipe)
        try:
            await call.block(child.wait)
        finally:
            child.kill()
            child.stdin.close()
            codes.append(await child.wait())

    async def is_free():
        return bool(codes)

    yield work, is_free


async def _hold(lock, wait):
    async with lock:
        await wait()


@asynccontextmanager
async def task_group():
    own = Lock()
    childs = Lock()

    async def work(call):
        async with own, asyncio.TaskGroup() as tasks:
            tasks.create_task(_hold(childs, partial(call.block, forever)))

    yield work, all_free(own, childs)


@asynccontextmanager
async def anyio_task_group():
    lock = Lock()

    async def work(call):
        async with lock, anyio.create_task_group() as tasks:
            tasks.start_soon(call.block, forever)

    yield work, all_free(lock)


@asynccontextmanager
async def cleanup_beside_subtask():
    """The task group goes on until the cleanup inside it has ended."""
    lock = Lock()

    async def work(call):
        async with anyio.create_task_group() as tasks, lock:
            subtask = tasks.start_soon(anyio.sleep_forever)
            await call.block(forever)
            subtask.cancel()

    yield work, all_free(lock)


@asynccontextmanager
async def _beside_subtask(wait):
    """Wait behind a shield until a subtask has ended. Nothing awaits after the task group."""
    is_over = threading.Event()

    async def subtask(call):
        try:
            await call.block(forever)
        finally:
            asyncio.get_running_loop().call_later(0.01, is_over.set)

    async def work(call):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(subtask, call)
            await wait(is_over)

    async def is_free():
        return is_over.is_set()

    yield work, is_free


def subtask_and_thread():
    # From anyio 4.17, a plain task's cancellation waits for the thread, which must end by itself.
    return _beside_subtask(lambda is_over: anyio.to_thread.run_sync(is_over.wait, 2))


def subtask_and_shield():
    async def wait(is_over):
        with anyio.CancelScope(shield=True):
            await asyncio.to_thread(is_over.wait)

    return _beside_subtask(wait)


@asynccontextmanager
async def subtask_in_generator():
    async with subtask_and_thread() as (inner, is_free):

        @asynccontextmanager
        async def afterwards(call):
            yield
            await inner(call)

        async def work(call):
            async with afterwards(call):
                pass

        yield work, is_free


@asynccontextmanager
async def anyio_process():
    """Run a process that ends with its pipe. A plain task would wait for any other to finish."""
    lock = Lock()
    command = ["sh", "-c", "while echo; do sleep 0.05; done"]

    async def work(call):
        async with lock:
            await call.block(lambda: anyio.run_process(command))

    yield work, all_free(lock)


@asynccontextmanager
async def process_in_subtask():
    """`run_process` has a task group of its own, whose cancellation anyio charges to the outer one."""

    async def work(call):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(call.block, partial(anyio.run_process, ["sleep", "3600"]))

    yield work, all_free()


@asynccontextmanager
async def process_in_awaited_task():
    async with process_in_subtask() as (inner, is_free):
        yield (lambda call: asyncio.create_task(inner(call))), is_free


@asynccontextmanager
async def awaited_task():
    lock = Lock()

    async def work(call):
        await asyncio.gather(_hold(lock, partial(call.block, forever)))

    yield work, all_free(lock)


@asynccontextmanager
async def own_timeouts():
    """Use `asyncio.timeout` before the work, around it, and in its cleanup."""
    lock = Lock()

    async def time_out():
        with suppress(TimeoutError):
            async with asyncio.timeout(0.001):
                await forever()

    async def work(call):
        await time_out()
        async with lock:
            try:
                async with asyncio.timeout(3600):
                    await call.block(forever)
            finally:
                await time_out()

    yield work, all_free(lock)


@asynccontextmanager
async def thread():
    """Wait for a thread, and tell it to end from another."""
    lock = Lock()
    is_over = threading.Event()

    async def work(call):
        async with lock:
            try:
                await call.block(lambda: asyncio.to_thread(is_over.wait))
            finally:
                await asyncio.to_thread(is_over.set)

    try:
        yield work, all_free(lock)
    finally:
        is_over.set()


@asynccontextmanager
async def async_generators():
    """Close one generator, and leave another to the event loop's finalizer."""
    closed = Lock()
    dropped = Lock()

    async def rows(lock):
        async with lock:
            yield

    async def work(call):
        async with aclosing(rows(closed)) as own:
            async for _ in own:
                # No variable holds this one, so its end does not wait for a garbage collection.
                async for _ in rows(dropped):
                    await call.block(forever)

    yield work, all_free(closed, dropped)
