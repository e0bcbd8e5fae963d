"""`chronos worker` under a supervisor: waiting, probes, several processes and reloading."""

import os
import re
import signal

import httpx
import pytest
import trio

from bench.host import free_ports
from chronosdb.client import Event, connect
from tests.process.programs import Program
from tests.support.waiting import until

APPLICATION = """
import ctypes, os, time
from chronosdb.client import Worker

worker = Worker(grace=20)

@worker.handler("jobs", group="g", timeout=float(os.environ.get("TIMEOUT", 60)))
def job(event, seconds: float):
    print(f"begin {os.getpid()}\\n", end="")
    if event.attempt == 1:
        ctypes.PyDLL(None).usleep(int(seconds * 1e6))  # Keeps the GIL.
    print("end\\n", end="")
"""


@pytest.fixture
async def site(start_node, tmp_path):
    """Yield a client and a function that starts `chronos worker` with options."""
    node = await start_node()
    (tmp_path / "app.py").write_text(APPLICATION)
    async with connect(node.address) as db:
        yield db, lambda text: Program(tmp_path, node.address, "chronos", "worker", *text.split())


def free_address() -> str:
    return f"127.0.0.1:{free_ports(1)[0]}"


async def answers(url: str, text: str) -> int:
    async with httpx.AsyncClient(trust_env=False) as http:
        with trio.fail_after(30):
            while text not in (response := await http.get(url)).text:  # noqa: ASYNC110
                await trio.sleep(0.1)
    return response.status_code


@pytest.mark.soak
async def test_a_worker_waits_answers_probes_and_ends_at_its_limit(site) -> None:
    (db, start) = site
    http = free_address()
    with start(f"app --wait 60 --http {http} --max-events 3") as worker:
        await worker.prints("waiting to start")
        assert await answers(f"http://{http}/health", "") == 503
        await db.create_topic("jobs")
        await db.publish_many("jobs", [Event(payload=b"0"), Event(payload=b"no number")])
        assert await answers(f"http://{http}/health", "ok") == 200
        labels = 'group="g",handler="job",'
        for line in (
            f'chronos_worker_handled_total{{{labels}topic="jobs"}} 1.0',
            f'chronos_worker_failed_total{{{labels}reason="reject",topic="jobs"}} 1.0',
            f'chronos_worker_lateness_seconds_count{{{labels}topic="jobs"}} 2.0',
        ):
            await answers(f"http://{http}/metrics", line)
        await db.publish_many("jobs", [Event(payload=b"0")] * 5)
        await worker.exits()
    assert (await db.groups("jobs"))[0].lag == 4


@pytest.mark.soak
async def test_processes_are_replaced_and_drain_on_a_signal_to_the_group(site) -> None:
    db, start = site
    await db.create_topic("jobs")
    with start("app --processes 2") as worker:
        await worker.prints("handles jobs", 2)
        await db.publish("jobs", b"600")
        await worker.prints("begin")
        os.kill(int(re.findall(r"begin (\d+)", worker.output)[0]), signal.SIGKILL)
        await worker.prints("handles jobs", 3)
        await db.publish_many("jobs", [Event(payload=b"0.5")] * 40)
        await worker.prints("begin", 5)
        os.killpg(worker.process.pid, signal.SIGTERM)
        await worker.exits()
        ended = worker.output.count("end\n")
        assert worker.output.count("begin") == ended + 1
    assert (await db.groups("jobs"))[0].lag == 41 - ended


CRASHING = """
import os
from chronosdb.tasks import Tasks

jobs = Tasks("app")
jobs.task(name="crash", max_attempts=2)(lambda: os._exit(1))
"""


@pytest.mark.soak
async def test_a_job_that_crashes_its_processes_does_not_end_the_command(site, tmp_path) -> None:
    (db, start) = site
    (tmp_path / "app.py").write_text(CRASHING)
    await db.create_topic("app.crash")
    await db.create_group("app.crash", "tasks")
    await db.update_group("app.crash", "tasks", reconnect_grace_ms=0)
    await db.publish("app.crash", json={}, message_id="a")
    with start("app:jobs --processes 2"):
        assert (await db.wait("app.crash", "a", timeout=90)).status == "failed"


@pytest.mark.soak
async def test_processes_that_cannot_start_end_the_command(site) -> None:
    with site[1]("app --processes 2") as worker:
        await worker.exits(3)


@pytest.mark.soak
async def test_processes_drain_when_their_parent_is_killed(site) -> None:
    db, start = site
    await db.create_topic("jobs")
    with start("app --processes 2") as worker:
        await worker.prints("handles jobs", 2)
        worker.process.kill()
        await until(lambda: worker.output.count("stopped") >= 2, 20)


@pytest.mark.soak
async def test_reloading_survives_a_broken_file(site, tmp_path) -> None:
    db, start = site
    await db.create_topic("jobs")
    with start("app --reload") as worker:
        await worker.prints("handles jobs")
        (tmp_path / "app.py").write_text("def broken(")
        await worker.prints("waiting for a file to change")
        (tmp_path / "app.py").write_text(APPLICATION.replace("begin", "edited"))
        await db.publish("jobs", b"0")
        await worker.prints("edited")
        await worker.stop()


@pytest.mark.soak
async def test_a_process_that_never_gets_the_gil_back_exits(site, monkeypatch) -> None:
    db, start = site
    await db.create_topic("jobs")
    monkeypatch.setenv("TIMEOUT", "1")
    with start("app") as worker:
        await worker.prints("handles jobs")
        await trio.sleep(1)
        await db.publish("jobs", b"600")
        await trio.sleep(28)
        await worker.exits(1)
        assert "in job" in worker.output


@pytest.mark.soak
async def test_a_call_that_keeps_the_gil_outlasts_the_ack_and_idle_timeouts(start_node, tmp_path):
    node = await start_node("--handshake-timeout", "2s", "--idle-timeout", "2s")
    (tmp_path / "app.py").write_text(APPLICATION)
    async with connect(node.address) as db:
        await db.create_topic("jobs", ack_timeout_ms=500, max_attempts=1)
        await db.publish_many("jobs", [Event(payload=b"6"), Event(payload=b"0")])
        with Program(tmp_path, node.address, "chronos", "worker", "app") as worker:
            await worker.prints("begin")
            await trio.sleep(3)
            # The running event stays. The other is taken back, which uses no attempt.
            assert [member.leased for member in (await db.group("jobs", "g")).members] == [1]
            await worker.prints("end", 2)
            await worker.stop()
            assert worker.output.count("begin") == 2
