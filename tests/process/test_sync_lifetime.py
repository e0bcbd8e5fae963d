"""The blocking client without `with`, across forks, under gevent and at interpreter exit."""

import pytest

from tests.process.conftest import StartNode
from tests.process.programs import run

pytestmark = pytest.mark.long


async def test_exit_flushes_open_publishers_and_reports_failures(start_node: StartNode) -> None:
    program = """
        kept = contextlib.ExitStack()
        kept.enter_context(db.consume("t", group="g"))
        kept.enter_context(db.publisher("t", linger=600)).send(b"", after=600)
        kept.enter_context(db.publisher("missing")).send(b"", message_id="lost")
    """
    errors, stored = await run(start_node, program)
    assert stored == 1
    assert "including 'lost'" in errors


async def test_a_forked_child_reconnects_and_leaves_its_parent_intact(
    start_node: StartNode,
) -> None:
    program = """
        with db.publisher("t", linger=600) as publisher:
            publisher.send(b"buffered", after=600)
            if not os.fork():
                db.publish("t", b"child", after=600)
                gc.collect()
                try:
                    publisher.send(b"inherited", after=600)
                except ConnectionLost as error:
                    sys.exit(0 if "forked" in str(error) else 1)
            assert os.wait()[1] == 0
        db.publish("t", b"parent", after=600)
    """
    assert await run(start_node, program) == ("", 3)


async def test_a_forked_child_does_not_keep_a_dead_member_alive(start_node: StartNode) -> None:
    program = """
        reader, writer = os.pipe()
        if not os.fork():
            with db.consume("t", group="g"):
                if not os.fork():
                    os.close(writer)
                    os.read(reader, 1)
                os._exit(0)
        os.wait()
        deadline = time.monotonic() + 5
        while db.group("t", "g").members:
            assert time.monotonic() < deadline
            time.sleep(0.02)
    """
    assert await run(start_node, program) == ("", 0)


async def test_a_dropped_client_stops_its_thread(start_node: StartNode) -> None:
    program = """
        db.publish("t", b"", after=600)
        rows = db.pending("t")
        del db
        assert len(list(rows)) == 1
        while threading.active_count() > 1:
            gc.collect()
            time.sleep(0.02)
    """
    assert await run(start_node, program) == ("", 1)


@pytest.mark.soak
async def test_greenlets_wait_cooperatively_and_leak_nothing(start_node: StartNode) -> None:
    program = """
        import asyncio, gevent
        assert asyncio._get_running_loop() is None  # Django refuses queries otherwise.
        with db.consume("t", group="g") as events:
            gevent.spawn_later(0.05, db.publish, "t", b"now")
            assert next(events).payload == b"now"
        def request():
            with connect(address) as own:
                own.publish("t", b"", after=600)
        def resources():
            return len(os.listdir("/proc/self/fd")) + len(os.listdir("/proc/self/task"))
        before, deadline = resources(), time.monotonic() + 10
        gevent.joinall([gevent.spawn(request) for _ in range(8)], raise_error=True)
        while resources() > before:
            assert time.monotonic() < deadline
            time.sleep(0.02)
    """
    patch = "from gevent import monkey; monkey.patch_all()"
    assert await run(start_node, program, patch) == ("", 8)


_EVENTLET = (
    "import warnings; warnings.simplefilter('ignore'); import eventlet; eventlet.monkey_patch()"
)


async def test_under_eventlet_a_sender_that_never_waits_stores_events(
    start_node: StartNode,
) -> None:
    program = """
        with db.publisher("t") as publisher:
            for _ in range(200):
                eventlet.patcher.original("time").sleep(0.01)
                publisher.send(b"", after=600)
            os._exit(0)
    """
    _, stored = await run(start_node, program, _EVENTLET)
    assert stored >= 100


async def test_under_eventlet_an_ack_leaves_while_its_caller_computes(
    start_node: StartNode,
) -> None:
    program = """
        look = (
            "import sys; from chronosdb.client.sync import connect; db = connect(sys.argv[1])\\n"
            "while db.group('t', 'g').lag: pass"
        )
        db.publish("t", b"")
        with db.consume("t", group="g") as events:
            next(events).ack_nowait()
            # Unlike a patched call, this lets no other greenlet run.
            assert not os.system(f'timeout 20 {sys.executable} -c "{look}" {address}')
    """
    await run(start_node, program, _EVENTLET)


async def test_a_selector_that_was_patched_after_the_import_is_used(start_node: StartNode) -> None:
    """eventlet does this. Its green threads would hang in the original selector."""
    program = """
        import selectors

        turns = []

        class Patched(selectors.SelectSelector):
            def select(self, timeout=None):
                turns.append(timeout)
                return super().select(timeout)

        selectors.DefaultSelector = Patched
        with connect(address) as late, late.publisher("t") as publisher:
            publisher.send(b"", after=600)
        assert turns
    """
    assert await run(start_node, program) == ("", 1)
