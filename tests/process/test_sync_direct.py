"""Publishes that the blocking client's caller sends itself, on a connection lent by the loop."""

import signal
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest
import trio

from chronosdb.client import Conflict, InvalidArgument, NotFound, PublishResult, Seams, Timeout
from chronosdb.client.network import loan
from chronosdb.client.publishing.ids import IdGenerator
from chronosdb.client.sync import SyncClient, connect
from chronosdb.client.sync.bridge import Bridge
from tests.costs.operations.meter import Meter
from tests.process.cluster_nodes import Cluster
from tests.process.conftest import StartNode
from tests.process.harness import free_port
from tests.process.programs import run
from tests.support.pki import Pki
from tests.support.soak import soak


@pytest.fixture
def on_loop(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Collect the calls that go through the client's event loop."""
    calls = []
    call = Bridge.call
    monkeypatch.setattr(Bridge, "call", lambda self, f: calls.append(f) or call(self, f))
    return calls


def borrow(db: SyncClient, on_loop: list[object], topic: str = "t") -> int:
    """Publish until one event has bypassed the loop, and return the number of events."""
    for count in range(1, 200):
        on_loop.clear()
        db.publish(topic, b"", after=600)
        if not on_loop:
            return count
        time.sleep(0.02)
    raise AssertionError("every publish went through the loop")


async def with_client(address: str, work: Callable[[SyncClient], None], **options) -> None:
    def main() -> None:
        with connect(address, **{"timeout": 20} | options) as db:
            db.create_topic("t")
            work(db)

    await trio.to_thread.run_sync(main)


@pytest.mark.long
@pytest.mark.parametrize("secure", [False, True])
async def test_results_and_errors_are_those_of_the_loop(
    start_node: StartNode, on_loop, tmp_path: Path, secure: bool, caplog
) -> None:
    pki = Pki(tmp_path / "pki")
    node = await start_node(*(*pki.options, "--admin-token-file", pki.token_file) * secure)

    def work(db: SyncClient) -> None:
        stored = borrow(db, on_loop)
        first = db.publish("t", json=[1], message_id="a", key="k", meta={"h": 1}, after=600)
        again = db.publish("t", json=[1], message_id="a", key="k", meta={"h": 1}, after=600)
        assert first.offset == stored
        assert first.duplicate is False
        assert again.offset == stored
        assert again.duplicate is True
        assert again.state == "pending"
        stored += 1 + borrow(db, on_loop)
        with pytest.raises(Conflict):
            db.publish("t", b"other", message_id="a", key="k")
        stored += borrow(db, on_loop)
        with pytest.raises(InvalidArgument, match="meta"):
            db.publish("t", b"", meta={"h": object()})
        large = bytes(range(256)) * 16_000  # More than a socket takes at once.
        db.publish("t", large, message_id="large", after=600)
        assert db.get("t", "large").payload == large
        assert db.get("t", "a", key="k").meta == {"h": 1}
        assert db.count_pending("t") == stored + 1
        assert db.stats().connections == 1

    await with_client(node.address, work, **{"tls": pki.ca, "token": pki.token} if secure else {})
    assert not caplog.records


@pytest.mark.soak
async def test_a_recreated_or_deleted_topic_is_noticed(start_node: StartNode, on_loop) -> None:
    node = await start_node()

    def work(db: SyncClient) -> None:
        with connect(node.address) as other:
            borrow(db, on_loop)
            other.delete_topic("t")
            other.create_topic("t", partitions=7)
            assert db.publish("t", b"", key="a").partition == 4
            borrow(db, on_loop)
            other.delete_topic("t")
            with pytest.raises(NotFound):
                db.publish("t", b"")

    await with_client(node.address, work)


@pytest.mark.soak
async def test_the_loop_finishes_a_slow_publish_without_repeating_it(
    start_node: StartNode, on_loop
) -> None:
    node = await start_node()

    def work(db: SyncClient) -> None:
        stored = borrow(db, on_loop)
        node.send(signal.SIGSTOP)
        threading.Timer(0.2, node.send, [signal.SIGCONT]).start()
        result = db.publish("t", b"", after=600)
        assert result.offset == stored
        assert result.duplicate is False
        borrow(db, on_loop)
        node.send(signal.SIGSTOP)
        try:
            with pytest.raises(Timeout):
                db.publish("t", b"")
        finally:
            node.send(signal.SIGCONT)

    await with_client(node.address, work, timeout=2)


@pytest.mark.soak
async def test_a_restart_is_noticed_with_and_without_a_publish(
    start_node: StartNode, on_loop, caplog, monkeypatch
) -> None:
    node = await start_node("--listen", f"127.0.0.1:{free_port()}")

    def work(db: SyncClient) -> None:
        stored = borrow(db, on_loop)
        trio.from_thread.run(node.kill)
        deadline = time.monotonic() + 5
        while "lost the connection" not in caplog.text:
            assert time.monotonic() < deadline
            time.sleep(0.02)
        trio.from_thread.run(node.start)
        monkeypatch.setattr(loan, "CHECK_S", 600)
        stored += borrow(db, on_loop)
        trio.from_thread.run(node.kill)
        trio.from_thread.run(node.start)
        assert db.publish("t", b"").offset == stored

    await with_client(node.address, work)


@pytest.mark.long
async def test_threads_and_other_calls_share_the_connection(start_node: StartNode, caplog) -> None:
    node = await start_node()

    def publish(db: SyncClient, thread: int) -> dict[int, str]:
        ids = {}
        for number in range(60):
            result = db.publish("t", b"", after=600)
            ids[result.offset] = result.message_id
            time.sleep(0.002 * thread)
            if number % 20 == thread:
                db.ping()
        return ids

    def work(db: SyncClient) -> None:
        with ThreadPoolExecutor(4) as threads:
            parts = list(threads.map(partial(publish, db), range(4)))
        stored = {event.offset: event.message_id for event in db.pending("t")}
        assert len(stored) == 240
        assert stored == {offset: name for part in parts for offset, name in part.items()}

    await with_client(node.address, work)
    assert not caplog.records


SIGNALLED = """
    import signal
    from chronosdb.client.network import loan
    loan.RECALL_S, exchange = 0.1, loan.Loan._exchange
    def signalled(self, data):
        loan.Loan._exchange = exchange
        response = exchange(self, data)
        signal.raise_signal(signal.SIGINT)
        return response
    def publish_until_signalled():
        loan.Loan._exchange = signalled
        while loan.Loan._exchange is signalled:
            db.publish("t", b"", message_id="same", at=4_000_000_000_000)
"""


@pytest.mark.soak
async def test_a_borrower_can_be_interrupted(start_node: StartNode) -> None:
    program = """
    with contextlib.suppress(KeyboardInterrupt):
        publish_until_signalled()
    assert db.publish("t", b"", after=600).offset == 1
    signal.signal(signal.SIGINT, lambda *_: db.publish("t", b"", after=600))
    publish_until_signalled()
    signal.signal(signal.SIGINT, lambda *_: db.close())
    with contextlib.suppress(ConnectionLost):
        publish_until_signalled()
    """
    assert (await run(start_node, SIGNALLED + program))[1] == 3


@pytest.mark.soak
async def test_a_forked_child_drops_a_lent_socket(start_node: StartNode) -> None:
    program = """
        def sockets():
            names = (f"/proc/self/fd/{fd}" for fd in os.listdir("/proc/self/fd"))
            return [os.readlink(name) for name in names if os.path.exists(name)]
        while not (lent := {s for s in sockets() if "socket" in s and sockets().count(s) > 1}):
            db.publish("t", b"", message_id="parent", at=4_000_000_000_000)
        if not os.fork():
            assert not lent & set(sockets())
            db.publish("t", b"", after=600)
            os._exit(0)
        assert os.wait()[1] == 0
        db.publish("t", b"", after=600)
    """
    assert await run(start_node, program) == ("", 3)


@pytest.mark.long
def test_threads_never_take_the_same_id() -> None:
    ids = IdGenerator(Seams(now_ms=lambda: 5))
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(4) as threads:
            parts = list(threads.map(lambda _: [ids.take(1)[0] for _ in range(10_000)], range(4)))
    finally:
        sys.setswitchinterval(interval_s)
    assert len(set().union(*parts)) == 40_000


@pytest.mark.long
async def test_publishes_follow_the_leader(tmp_path: Path, on_loop) -> None:
    cluster = Cluster(tmp_path / "nodes", ("--http", "off"))

    def work(db: SyncClient) -> None:
        stored = borrow(db, on_loop)
        [leader] = trio.from_thread.run(cluster.leaders, "t")
        cluster[leader].pause()
        stored += borrow(db, on_loop)
        cluster[leader].resume()
        [leader] = trio.from_thread.run(cluster.leaders, "t")
        trio.from_thread.run(cluster.kill, leader)
        stored += borrow(db, on_loop)
        assert db.count_pending("t") == stored

    async with cluster.running():
        await with_client(cluster.servers, work, timeout=60)


@pytest.mark.long
async def test_a_replacement_has_one_token_on_the_loop_and_past_it(
    start_node: StartNode, on_loop
) -> None:
    def work(db: SyncClient) -> None:
        put = partial(db.publish, "t", message_id="a", after=600, replace=True)
        first = put(b"1", idempotency_key="one")
        assert on_loop
        borrow(db, on_loop)
        assert put(b"1", idempotency_key="one") == first
        assert put(b"2").offset > first.offset
        assert [e.payload for e in db.pending("t") if e.message_id == "a"] == [b"2"]

    await with_client((await start_node()).address, work)


@pytest.mark.long
@pytest.mark.parametrize("options", [{"replace": True}, soak({"if_pending": "keep"})])
async def test_a_slow_replacement_is_sent_once(start_node: StartNode, on_loop, options) -> None:
    node = await start_node()

    def work(db: SyncClient) -> None:
        stored = borrow(db, on_loop)
        node.send(signal.SIGSTOP)
        threading.Timer(0.2, node.send, [signal.SIGCONT]).start()
        results = []
        put = partial(db.publish, "t", b"", message_id="a", after=600, **options)
        assert meter.cost(lambda: results.append(put())).requests == 1
        assert results == [PublishResult("a", 0, stored, duplicate=False)]

    with Meter(node.address) as meter:
        await with_client(meter.address, work)
