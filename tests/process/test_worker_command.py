"""Workers as processes: loading, signals and redeployment."""

import signal
import sys
import time
from pathlib import Path

import pytest
import trio

from chronosdb.client import Event, Worker, connect
from chronosdb.client.cli.app import run
from tests.process.conftest import StartNode
from tests.process.programs import Program
from tests.process.worker_fleet import redeploy

APPLICATION = """
import asyncio, os, signal, sys, time
from chronosdb.client import Worker, connect

worker = Worker()

@worker.handler("sleep", group="g")
def sleep(seconds: float):
    print("sleeping")
    time.sleep(seconds)

@worker.handler("misbehave", group="g", timeout=0.2)
async def misbehave(how: str):
    future = asyncio.Future()
    if how == "cancel":
        future.cancel()
    if how in ("cancel", "hang"):
        await future
    raise ValueError(how)

async def main():
    async with connect(os.environ["CHRONOS_SERVER"]) as db:
        await worker.run(db)

if __name__ == "__main__":
    if sys.argv[1:] == ["exit"]:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    asyncio.run(main())
"""


@pytest.fixture
async def site(start_node: StartNode, tmp_path: Path):
    """Yield a client and a function that starts a program beside app.py."""
    node = await start_node()
    (tmp_path / "app.py").write_text(APPLICATION)
    async with connect(node.address) as db:
        for topic in ("sleep", "misbehave"):
            await db.create_topic(topic, max_attempts=1)
        yield db, lambda command: Program(tmp_path, node.address, *command.split())


@pytest.mark.soak
async def test_sigterm_drains_a_worker_started_with_run(site) -> None:
    db, start = site
    await db.publish_many("sleep", [Event(payload=b"1")] * 9)
    with start("python app.py") as worker:
        await worker.prints("sleeping")
        await worker.stop()
        assert "Traceback" not in worker.output
        assert 0 < (await db.groups("sleep"))[0].lag == 9 - worker.output.count("sleeping")


@pytest.mark.soak
async def test_exiting_from_asyncio_under_a_running_handler_is_no_crash(site) -> None:
    """`asyncio.run` then cancels every task at once, including those of the connection."""
    db, start = site
    await db.publish("sleep", b"600")
    for _ in range(3):
        with start("python app.py exit") as worker:
            await worker.prints("sleeping")
            await worker.stop()
    async with db.consume("sleep", group="g", mode="shared") as events:
        assert (await events.receive(10)).attempt == 4


@pytest.mark.long
@pytest.mark.parametrize("backend", ["asyncio", pytest.param("trio", marks=pytest.mark.soak)])
async def test_a_second_signal_abandons_a_thread_and_releases_its_event(site, backend) -> None:
    db, start = site
    await db.publish("sleep", b"600")
    with start(f"chronos worker app --backend {backend} --json") as worker:
        await worker.prints("sleeping")
        worker.process.send_signal(signal.SIGINT)
        await worker.prints('"stopping')
        await worker.stop()
    async with db.consume("sleep", group="g", mode="shared") as events:
        assert await events.receive(5) is not None


@pytest.mark.long
async def test_failures_on_asyncio_are_logged_and_do_not_stop_the_worker(site) -> None:
    db, start = site
    for how in ("cancel", "hang", "\x1b[2J\nforged", "cancel"):
        await db.publish("misbehave", how)
    with start("chronos worker app:worker") as worker:
        await worker.prints("attempt 1 failed", 4)
        await worker.stop()
        assert "timeout of 0.2 s" in worker.output
        assert "\x1b" not in worker.output
        assert "\nforged" not in worker.output


@pytest.mark.parametrize(
    ("target", "code", "message"),
    [
        ("shop/app.py", 2, "use shop.app:worker"),
        ("absent.app:worker", 2, "no module 'absent.app'"),
        ("json:loads", 2, "no Worker named 'loads'"),
        ("task_app", 2, "no Worker named 'worker'; use task_app:jobs. "),
        ("broken_app:worker", 1, 'broken_app.py", line 1'),
    ],
)
def test_a_bad_target_is_explained(*, tmp_path, monkeypatch, capsys, target, code, message) -> None:
    (tmp_path / "broken_app.py").write_text("import absent")
    (tmp_path / "task_app.py").write_text("from chronosdb.tasks import Tasks; jobs = Tasks('a')")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path.copy())
    assert run(["worker", target]) == code
    assert message in capsys.readouterr().err


@pytest.mark.soak
async def test_a_backlog_for_threads_is_handled_once(site) -> None:
    """Each call takes half an ack timeout, and events wait for a thread much longer."""
    db, _ = site
    worker = Worker()
    calls = []

    @worker.handler("webhooks", group="g", concurrency=8, credits=32)
    def call(event) -> None:
        calls.append(event.message_id)
        if len(set(calls)) == 100:
            worker.stop()
        time.sleep(0.5)

    await db.create_topic("webhooks", 4, ack_timeout_ms=1000, backoff_ms=33)
    await db.publish_many("webhooks", [Event(payload=b"paid")] * 100)
    with trio.fail_after(22):
        await worker.run(db)
    assert len(calls) == 100


@pytest.mark.soak
async def test_redeploying_a_fleet_causes_no_dead_letter(tmp_path: Path) -> None:
    counts = await redeploy(tmp_path, "standalone", 2, 2)
    assert counts["workers past the grace period"]
    assert counts["missing"] == counts["dead letters"] == 0


def test_a_worker_refuses_the_options_of_tasks(tmp_path, monkeypatch, capsys) -> None:
    (tmp_path / "plain_app.py").write_text("from chronosdb.client import Worker; worker = Worker()")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path.copy())
    assert run(["worker", "plain_app", "--concurrency", "2"]) == 2
    assert "need a Tasks" in capsys.readouterr().err
