"""The threads of `def` handlers, and what they keep in asgiref's `Local`s."""

import gc
import socket
import subprocess
import sys
import threading
import weakref
from contextlib import nullcontext
from contextvars import Context

import pytest
import trio
from asgiref.local import Local
from asgiref.sync import async_to_sync
from django.core.cache import CacheHandler
from django.core.cache.backends.dummy import DummyCache
from django.core.cache.backends.memcached import PyMemcacheCache
from django.utils.functional import SimpleLazyObject

from chronosdb.client import Event, Worker, shared_threads
from chronosdb.client.runtime.asgiref_locals import ThreadLocals
from tests.client.worker.support import run_for, worker_of
from tests.support.waiting import until


class Connection:
    def close(self):
        pass


class Tenant:
    pass


@pytest.mark.long
@pytest.mark.parametrize("is_async", [False, True])
async def test_each_thread_has_one_cache_of_its_own(db, is_async):
    caches = CacheHandler({"one": {"BACKEND": "django.core.cache.backends.dummy.DummyCache"}})
    inherited = caches["one"]
    seen = []

    async def look():
        return caches["one"]

    def handle(_event):
        seen.append(async_to_sync(look)() if is_async else caches["one"])

    worker = worker_of(handle)
    worker.handler("t", group="other")(handle)
    await run_for(1, worker, db, 3)
    assert [seen.count(one) for one in seen] == [3] * 6
    assert inherited not in seen


@pytest.mark.parametrize(
    ("make", "is_kept"),
    [
        (lambda: DummyCache("", {}), True),
        (Connection, False),
        (lambda: "acme", False),
        (Tenant, False),
        (lambda: SimpleLazyObject(pytest.fail), False),
    ],
)
async def test_only_a_cache_reaches_the_next_call(db, make, is_kept):
    local = Local()
    local.value = None
    seen = []

    def handle(_event):
        seen.append(getattr(local, "value", None) is not None)
        local.value = make()

    await run_for(1, worker_of(handle), db, 2)
    assert seen == [False, is_kept]


async def test_a_cache_is_closed_after_each_call(db):
    """An idle connection may be dropped by its server, and would fail the next call."""
    local = Local()
    closed = []

    def handle(_event):
        local.cache = getattr(local, "cache", None) or DummyCache("", {})
        local.cache.close = lambda: closed.append(id(local.cache))

    await run_for(1, worker_of(handle), db, 2)
    assert closed == [closed[0]] * 2


def test_beside_another_call_a_cache_is_neither_closed_nor_kept():
    local = Local()
    own = ThreadLocals({})
    closed = []

    def call():
        with own:
            assert not hasattr(local, "cache")
            local.cache = DummyCache("", {})
            local.cache.close = lambda: closed.append(True)

    def other_call():
        with ThreadLocals({}):
            Context().run(call)
            Context().run(call)

    Context().run(other_call)
    assert closed == []


def call_with(cache):
    with ThreadLocals({}):
        Local().cache = cache


def test_a_dropped_cache_is_closed_when_the_last_call_ends():
    closed = []
    cache = DummyCache("", {})
    cache.close = lambda: closed.append(True)

    def other_call():
        with ThreadLocals({}):
            Context().run(call_with, cache)
            assert closed == []

    Context().run(other_call)
    assert closed == [True]


def test_a_dropped_pool_is_closed_with_its_caches_last_reference():
    def other_call(listener):
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        cache = PyMemcacheCache(
            address, {"OPTIONS": {"use_pooling": True, "default_noreply": True}}
        )
        cache.set("price", 1)
        [connection] = cache._cache.clients[address].client_pool.free
        with ThreadLocals({}):
            Context().run(call_with, cache)
            assert connection.sock is not None
            del cache
            assert connection.sock is None

    with socket.create_server(("127.0.0.1", 0)) as listener:
        Context().run(other_call, listener)


_CHANGED_ASGIREF = """
import contextvars, inspect, sys, asgiref.local
exec(inspect.getsource(asgiref.local).replace(*sys.argv[1:]), vars(asgiref.local))
from django.conf import settings
from django.core.cache import caches
from chronosdb.client.runtime.asgiref_locals import ThreadLocals, current_locals

def call():
    with own:
        return caches["default"]

settings.configure()
inherited = caches["default"]
own = ThreadLocals(current_locals())
assert inherited not in [contextvars.copy_context().run(call) for _ in range(3)]
assert caches["default"] is inherited
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("old", "new", "warnings"),
    [("", "", 0), ('"asgiref.local"', '"x"', 1), ("thread_id", "owner", 1), ("data", "values", 1)],
)
def test_a_changed_asgiref_is_reported_once_and_shares_no_cache(old, new, warnings):
    command = [sys.executable, "-c", _CHANGED_ASGIREF, old, new]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("this version of asgiref") == warnings


async def test_a_cache_whose_prefix_a_call_has_changed_is_not_kept(db):
    caches = CacheHandler({"one": {"BACKEND": "django.core.cache.backends.dummy.DummyCache"}})
    seen = []

    def handle(_event):
        seen.append(caches["one"].key_prefix)
        caches["one"].key_prefix = "acme"

    await run_for(1, worker_of(handle), db, 2)
    assert seen == ["", ""]


async def test_middleware_may_set_the_value_that_the_program_began_with(db):
    local = Local()
    local.language = "de"
    seen = []
    worker = worker_of(lambda _event: seen.append(getattr(local, "language", None)))

    @worker.middleware
    async def provide(_job, call_next):
        local.language = "de"
        await call_next()

    await run_for(1, worker, db, 1)
    assert seen == ["de"]


async def test_a_thread_critical_local_keeps_a_client(db):
    local = Local(thread_critical=True)
    seen = []

    def handle(_event):
        local.client = getattr(local, "client", None) or Connection()
        seen.append(local.client)

    await run_for(1, worker_of(handle), db, 2)
    assert seen[0] is seen[1]


async def test_what_async_middleware_sets_lasts_for_one_call(db):
    local = Local()
    first = Connection()
    seen = []
    worker = worker_of(lambda _event: seen.append(getattr(local, "value", None)))

    @worker.middleware
    async def provide(_job, call_next):
        if not seen:
            local.value = first
        await call_next()

    await run_for(1, worker, db, 2)
    assert seen == [first, None]


@pytest.mark.long
async def test_locals_that_calls_create_do_not_pile_up(db):
    alive = weakref.WeakSet()
    counts = []

    def handle(_event):
        gc.collect()
        counts.append(len(alive))
        for _ in range(50):
            Local().value = value = DummyCache("", {})
            alive.add(value)

    await db.publish_many("t", [Event(payload=b"")] * 6)
    async with worker_of(handle).running(db):
        await until(lambda: len(counts) == 6, 60)  # Collections are slow in a large process.
    assert max(counts) <= 100


@pytest.mark.parametrize(("block", "count"), [(nullcontext, 3), (shared_threads, 1)])
async def test_handlers_share_threads_only_on_request(db, block, count):
    seen = []
    worker = Worker(concurrency=1)
    for group in "abc":
        worker.handler("t", group=group)(lambda _event: seen.append(threading.current_thread()))
    with block():
        await run_for(1, worker, db, 2)
    assert len(seen) == 6
    assert len(set(seen)) == count
    for thread in seen:
        await trio.to_thread.run_sync(thread.join, 10)
        assert not thread.is_alive()
