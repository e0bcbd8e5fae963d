"""Supervision of one worker, with quick scripts standing in for the node."""

import sys
from collections.abc import Callable

import pytest
import trio

from chronosdb.node.configuration.config import ConfigError
from chronosdb.node.processes import process
from chronosdb.node.processes.process import WorkerFailed, WorkerProcess

#: Prints a ready message with the address given as its argument.
SERVES = """
import json, sys
print(json.dumps({"address": sys.argv[1], "http": None}), flush=True)
"""
#: A signal that arrives just before a sleep does not end it, so the sleeps are short.
STAYS = "import time\nfor _ in range(12_000): time.sleep(0.05)"
IGNORES_SIGTERM = "import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN)"


class Worker(WorkerProcess):
    """Runs a script instead of a node."""

    def __init__(self, *lines: str) -> None:
        super().__init__("worker-1", lambda before: [before or "127.0.0.1:7"], 0.0)
        self.lines = lines

    def command(self) -> tuple[str, ...]:
        return (sys.executable, "-S", "-c", "\n".join(self.lines))


@pytest.fixture
def scripted(monkeypatch: pytest.MonkeyPatch) -> Callable[..., Worker]:
    """Return a factory for workers that run the given lines of Python."""

    def make(*lines: str) -> Worker:
        worker = Worker(*lines)
        monkeypatch.setattr(process, "_COMMAND", worker.command())
        return worker

    return make


@pytest.mark.parametrize(
    ("lines", "error"),
    [
        (["raise SystemExit(1)"], WorkerFailed),
        (["raise SystemExit(2)"], ConfigError),
        (["print('what?')"], WorkerFailed),
        (["raise SystemExit(0)"], WorkerFailed),
    ],
)
async def test_a_worker_that_never_served_is_not_restarted(
    scripted: Callable[..., Worker], lines: list[str], error: type[Exception]
) -> None:
    worker = scripted(*lines)
    with pytest.raises(error, match="worker-1 did not start: see its log output"):
        await worker.run()
    assert worker.restarts == 0


@pytest.mark.parametrize(("news", "lacks_majority"), [("-", True), ("-+", False)])
async def test_a_starting_worker_reports_whether_it_lacks_a_majority(
    scripted: Callable[..., Worker], news: str, lacks_majority: bool
) -> None:
    worker = scripted(f"import os; os.write(1, b'{news}')", STAYS)
    told = trio.Event()
    worker.on_majority = told.set
    async with trio.open_nursery() as nursery:
        nursery.start_soon(worker.run)
        await told.wait()
        assert worker.lacks_majority == lacks_majority
        nursery.cancel_scope.cancel()


async def test_a_worker_serves_after_it_has_lacked_a_majority(
    scripted: Callable[..., Worker],
) -> None:
    worker = scripted("import os; os.write(1, b'-+-')", SERVES, STAYS)
    async with trio.open_nursery() as nursery:
        await nursery.start(worker.run)
        assert not worker.lacks_majority
        nursery.cancel_scope.cancel()


@pytest.mark.long
async def test_an_exited_worker_restarts_at_the_same_address(
    scripted: Callable[..., Worker],
) -> None:
    worker = scripted(SERVES)
    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            await nursery.start(worker.run)
            while worker.restarts < 2:  # noqa: ASYNC110 - no event to wait for
                await trio.sleep(0.01)
            nursery.cancel_scope.cancel()
    assert worker.address == "127.0.0.1:7"
    assert worker.serving is None


@pytest.mark.long
async def test_a_worker_is_restarted_once_its_heartbeats_stop(
    scripted: Callable[..., Worker], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(process, "HEARTBEAT_S", 0.02)
    beats = "for _ in range(100): print(flush=True); time.sleep(0.01)"
    worker = scripted("import time", SERVES, beats, STAYS)
    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            began_s = trio.current_time()
            await nursery.start(worker.run)
            while not (worker.restarts and worker.serving):  # noqa: ASYNC110 - no event to wait for
                await trio.sleep(0.01)
            assert trio.current_time() - began_s > 1.5
            nursery.cancel_scope.cancel()


@pytest.mark.long
async def test_a_failed_restart_is_retried(
    scripted: Callable[..., Worker], monkeypatch: pytest.MonkeyPatch
) -> None:
    """This happens while an upgrade replaces the interpreter."""
    worker = scripted(SERVES, "import time; time.sleep(0.2)")
    command = process._COMMAND
    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            await nursery.start(worker.run)
            monkeypatch.setattr(process, "_COMMAND", ("/nowhere/python",))
            while worker.restarts < 2:  # noqa: ASYNC110 - no event to wait for
                await trio.sleep(0.01)
            monkeypatch.setattr(process, "_COMMAND", command)
            while worker.serving is None:  # noqa: ASYNC110
                await trio.sleep(0.001)
            nursery.cancel_scope.cancel()


async def test_cancellation_stops_the_worker(
    scripted: Callable[..., Worker],
) -> None:
    worker = scripted(SERVES, STAYS)
    async with trio.open_nursery() as nursery:
        await nursery.start(worker.run)
        assert worker.serving is not None
        nursery.cancel_scope.cancel()
    assert worker.serving is None


async def test_a_failure_during_shutdown_is_reported(scripted: Callable[..., Worker]) -> None:
    failing = "import signal; signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))"
    worker = scripted("import sys", failing, SERVES, STAYS)
    with pytest.RaisesGroup(pytest.RaisesExc(WorkerFailed, match="failed while stopping")):
        async with trio.open_nursery() as nursery:
            await nursery.start(worker.run)
            nursery.cancel_scope.cancel()


@pytest.mark.soak
async def test_a_worker_that_ignores_sigterm_is_killed(
    scripted: Callable[..., Worker], caplog: pytest.LogCaptureFixture
) -> None:
    worker = scripted(IGNORES_SIGTERM, SERVES, STAYS)
    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            await nursery.start(worker.run)
            nursery.cancel_scope.cancel()
    assert "worker-1 did not stop in time" in caplog.text
