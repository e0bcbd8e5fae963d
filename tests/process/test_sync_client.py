"""The synchronous client, used from threads against a real node."""

import inspect
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import closing
from unittest import mock

import pytest
import trio

from bench.host import resident_bytes
from chronosdb.client import Client, Conflict, ConnectionLost, Event, NotFound
from chronosdb.client.administration.cluster import ClusterAdmin
from chronosdb.client.administration.dead_letters import DeadLetters
from chronosdb.client.administration.schedules import Schedules
from chronosdb.client.sync import SyncClient, connect
from chronosdb.client.sync.bridge import _Block
from chronosdb.client.sync.client import SyncClusterAdmin, SyncDeadLetters, SyncSchedules
from tests.process.conftest import StartNode
from tests.process.harness import now_ms
from tests.process.sync_thread import in_thread


@pytest.mark.parametrize(
    ("kind", "twin"),
    [
        (Client, SyncClient),
        (DeadLetters, SyncDeadLetters),
        (ClusterAdmin, SyncClusterAdmin),
        (Schedules, SyncSchedules),
    ],
)
def test_sync_classes_have_the_same_methods_and_parameters(kind: type, twin: type) -> None:

    def surface(kind: type) -> dict[str, list[str]]:
        members = inspect.getmembers(kind, inspect.isfunction)
        return {n: list(inspect.signature(f).parameters) for n, f in members if n[0] != "_"}

    extra = {"close": ["self"]} if twin is SyncClient else {}
    assert surface(twin) == surface(kind) | extra


@pytest.mark.long
async def test_publish_consume_and_settle_without_await(server: str) -> None:
    """`with event` acks on success and nacks on an exception, and iteration continues."""

    def work(db: SyncClient, _: str) -> None:
        db.publish("t", b"good", message_id="good")
        db.publish("t", b"bad", message_id="bad")
        seen: list[tuple[str, int]] = []
        with db.consume("t", group="g") as events:
            for event in events:
                seen.append((event.message_id, event.attempt))
                if seen[-1] == ("bad", 1):
                    with pytest.raises(RuntimeError), event:
                        raise RuntimeError("no")
                else:
                    with event:
                        assert event.lateness_ms >= 0
                if {("good", 1), ("bad", 2)} <= set(seen):
                    break
        assert sorted(seen) == [("bad", 1), ("bad", 2), ("good", 1)]

    await in_thread(server, work)


async def test_many_threads_share_one_client(server: str) -> None:
    """Twenty threads publish concurrently while another consumes in batches."""

    def work(db: SyncClient, _: str) -> None:
        def publish(n: int) -> None:
            db.publish_many("t", [Event(payload=b"%d" % n) for _ in range(50)])

        threads = [threading.Thread(target=publish, args=(n,)) for n in range(20)]
        for thread in threads:
            thread.start()
        counts: dict[bytes, int] = {}
        with db.consume("t", group="g") as events:
            for batch in events.batches(100):
                for event in batch:
                    counts[event.payload] = counts.get(event.payload, 0) + 1
                batch.ack()
                if sum(counts.values()) >= 1000:
                    break
        for thread in threads:
            thread.join()
        assert counts == {b"%d" % n: 50 for n in range(20)}

    await in_thread(server, work)


async def test_pending_events_are_an_ordinary_for_loop(server: str) -> None:
    """The iterator is sorted by due time, can be abandoned, and raises the usual errors."""

    def work(db: SyncClient, _: str) -> None:
        base = now_ms() + 3_600_000
        db.publish_many(
            "t",
            [Event(payload=b"", message_id=str(n), schedule_ts=base + n) for n in range(300)],
        )
        assert [int(e.message_id) for e in db.pending("t")] == list(range(300))
        assert next(iter(db.pending("t"))).message_id == "0"
        assert db.cancel("t", "0").outcome == "cancelled"
        assert db.count_pending("t", end=base + 100) == 99
        with pytest.raises(NotFound):
            next(db.pending("nowhere"))

    await in_thread(server, work)


async def test_an_unfinished_iterator_does_not_block_closing(
    server: str,
) -> None:
    """After the client closes, both the client and the iterator raise ConnectionLost."""
    left: list[Callable[[], object]] = []

    def work(db: SyncClient, _: str) -> None:
        db.publish_many("t", [Event(payload=b"") for _ in range(1000)])
        rows = db.replay("t")
        next(rows)
        left.extend([lambda: list(rows), db.topics])

    with trio.fail_after(20):
        await in_thread(server, work)
    for use in left:
        with pytest.raises(ConnectionLost, match="closed"):
            use()


#: Runs in a subprocess, because signals interrupt only the main thread.
_INTERRUPTED = """
import signal, sys
from chronosdb.client.sync import connect

class TimeIsUp(Exception): ...

def ring(*_):
    raise TimeIsUp

signal.signal(signal.SIGALRM, ring)
with connect(sys.argv[1]) as db, db.consume("t", group="g") as events:
    for _ in range(3):
        signal.setitimer(signal.ITIMER_REAL, 0.1)
        try:
            next(events)
        except TimeIsUp:
            pass
    db.publish("t", b"", message_id="first")
    signal.setitimer(signal.ITIMER_REAL, 5)
    print(next(events).message_id)
"""


@pytest.mark.long
async def test_an_interrupted_wait_loses_no_event(
    server: str,
) -> None:
    """Task queues use signals for time limits. The next wait must receive the event."""

    def work(_: SyncClient, address: str) -> None:
        command = [sys.executable, "-c", _INTERRUPTED, address]
        assert subprocess.check_output(command, text=True) == "first\n"

    await in_thread(server, work)


async def test_an_exception_in_the_with_block_closes_the_client(server: str) -> None:

    def work(_: SyncClient, address: str) -> None:
        left: list[Callable[[], object]] = []

        def fail() -> None:
            with connect(address) as db:
                db.publish_many("t", [Event(payload=b"") for _ in range(1000)])
                rows = db.replay("t")
                next(rows)
                left.extend([lambda: list(rows), db.topics])
                raise KeyError

        with pytest.raises(KeyError):
            fail()
        for use in left:
            with pytest.raises(ConnectionLost, match="closed"):
                use()

    await in_thread(server, work)


@pytest.mark.soak
async def test_closing_the_client_fails_retrying_threads(
    start_node: StartNode,
) -> None:
    """Requests that are waiting for an unreachable node raise ConnectionLost."""
    node = await start_node()
    found: list[Exception] = []

    def run() -> None:
        def use(request: Callable[[], object]) -> None:
            try:
                request()
            except Exception as error:  # noqa: BLE001 - the test checks the type
                found.append(error)

        with connect(node.address) as db:
            trio.from_thread.run(node.kill)
            requests = [db.topics, lambda: db.publish_many("t", [Event(payload=b"")])]
            requests.append(lambda: list(db.pending("t")))
            threads = [threading.Thread(target=use, args=(request,)) for request in requests * 4]
            for thread in threads:
                thread.start()
            time.sleep(1)
        for thread in threads:
            thread.join()

    await trio.to_thread.run_sync(run)
    assert {type(error) for error in found} == {ConnectionLost}


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.* is multi-threaded, use of fork")
async def test_a_forked_process_can_exit_inherited_with_blocks(
    server: str,
) -> None:
    """The child keeps its exit code, and the parent's client keeps working."""

    def work(db: SyncClient, address: str) -> None:
        db.publish("t", b"")
        reader, writer = os.pipe()
        try:
            with connect(address) as other, other.consume("t", group="g") as events:
                for event in events:
                    with event:
                        if not os.fork():
                            sys.exit(3)
                    break
                os.close(writer)
                with os.fdopen(reader) as answer:
                    assert answer.read() == "3"
                assert [topic.name for topic in other.topics()] == ["t"]
        except SystemExit as end:
            os.write(writer, str(end.code).encode())
            os._exit(0)
        os.wait()

    with trio.fail_after(20):
        await in_thread(server, work)


async def test_sync_results_have_the_attributes_of_async_results(server: str) -> None:

    def work(db: SyncClient, _: str) -> None:
        with db.publisher("t") as publisher:
            sent = [publisher.send(b"%d" % n, key=b"k", expires_at=2**42) for n in range(9)]
        assert all(one.done for one in sent)
        with db.consume("t", group="g") as events:
            found: list[bytes] = []
            for batch in events.batches():
                assert len(batch[1:]) == len(batch) - 1
                assert {event.expires_ts for event in batch[:]} == {2**42}
                found += [event.payload for event in batch]
                if len(found) == len(sent):
                    break
            assert found == [one.event.payload for one in sent]

    await in_thread(server, work)


@pytest.mark.soak
async def test_replay_read_ahead_is_bounded_in_bytes(server: str) -> None:

    def work(db: SyncClient, _: str) -> None:
        for n in range(40):
            db.publish("t", bytes(2**20), message_id=str(n))
        before_bytes = resident_bytes(os.getpid())
        rows = db.replay("t")
        ids = {next(rows).message_id}
        time.sleep(2)
        assert resident_bytes(os.getpid()) - before_bytes < 25 * 2**20
        ids.update(row.message_id for row in rows)
        assert len(ids) == 40

    await in_thread(server, work)


async def test_a_publisher_raises_only_for_discarded_handles(server: str) -> None:

    def work(db: SyncClient, _: str) -> None:
        db.publish("t", b"first", message_id="taken")
        with db.publisher("t") as publisher:
            kept = publisher.send(b"second", message_id="taken")
        with pytest.raises(Conflict):
            kept.result()
        with pytest.raises(Conflict, match="1 of the buffered"), db.publisher("t") as publisher:
            publisher.send(b"second", message_id="taken")

    await in_thread(server, work)


async def test_a_lazy_client_connects_on_entry_or_first_use(server: str) -> None:

    def work(_: SyncClient, address: str) -> None:
        with closing(connect(address, lazy=True)) as db:
            assert not db._connected
            assert db.topic("t").partitions == 2
        with socket.socket() as unused:
            unused.bind(("127.0.0.1", 0))
            absent = connect(f"127.0.0.1:{unused.getsockname()[1]}", timeout=20, lazy=True)
            for use in (absent.__enter__, absent.topics):
                with pytest.raises(ConnectionLost):
                    use()
        absent.close()

    await in_thread(server, work)


async def test_patching_a_public_method_of_the_class_intercepts_it(server):
    def work(db, _address):
        for name in (name for name in vars(SyncClient) if not name.startswith("_")):
            assert inspect.getattr_static(db, name) is vars(SyncClient)[name]
        with mock.patch.object(SyncClient, "publish") as publish:
            db.publish("t", b"", message_id="a")
        assert publish.call_count == 1
        assert db.get("t", "a") is None

    await in_thread(server, work)


@pytest.mark.parametrize(("kind", "raised"), [(ValueError, ValueError), (SystemExit, Conflict)])
async def test_unread_failures_at_close_replace_only_an_exit(server, kind, raised):
    def job(address):
        with connect(address) as own:
            with own.publisher("t") as publisher:
                handles = [publisher.send(b"other", message_id="taken")]
            raise kind(len(handles))

    def work(db, address):
        db.publish("t", b"", message_id="taken")
        with pytest.raises(raised, match="1 of the buffered events"):
            job(address)

    await in_thread(server, work)


@pytest.mark.long
def test_an_iterator_raises_its_error_even_if_the_client_closes_at_its_end(server, monkeypatch):
    leave = _Block.exit
    with connect(server) as db:
        monkeypatch.setattr(_Block, "exit", lambda *args: db.close() or leave(*args))
        with pytest.raises(NotFound):
            list(db.replay("missing"))
