"""The examples of docs/tasks.md and docs/recipes.md, and the tutorial's service as real processes."""

import os
import subprocess
import sys
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest
import trio

from chronosdb.client import connect
from chronosdb.tasks import JobFailed
from tests.process.cluster_nodes import Cluster
from tests.process.harness import NodeProcess, free_port
from tests.support.pki import Pki
from tests.tidy.doc_runner import steps
from tests.tidy.repository import read

SCRIPTS = Path(sys.executable).parent
*SERVICE, TEST = (one.body for one in steps(read("docs/tutorial.md")) if one.language == "python")


def module_of(page):
    names = {"__name__": __name__}
    for step in steps(read(page)):
        exec(compile(step.body, page, "exec", dont_inherit=True), names)
    return SimpleNamespace(**names)


@pytest.fixture
def guide():
    return module_of("docs/recipes.md")


async def test_the_first_example_of_tasks(db):
    page = module_of("docs/tasks.md")
    async with page.jobs.running(db):
        assert await page.buy() == page.Receipt(95)


@pytest.mark.parametrize(
    ("cents", "worker", "answer"),
    [
        (95, True, "paid 95"),
        (0, True, "failed: ValueError: nothing to pay"),
        (95, False, "not yet"),
    ],
)
async def test_the_recipe_for_a_result(guide, db, cents, worker, answer):
    async with guide.jobs.running(db, worker=worker):
        await guide.pay.using(message_id="a").send("a", cents)
        assert await guide.outcome("a") == answer


async def test_the_recipe_for_progress(guide, db):
    async with guide.jobs.running(db):
        job = await guide.pay_slowly.send({"a": 1, "b": 0})
        await trio.sleep(1)
        assert (await job.status()).progress == {"done": 1, "of": 2}


async def test_the_recipe_for_retry_settings_outlasts_a_restart(guide, db):
    async with guide.jobs.running(db):
        await guide.keep_trying()
    async with guide.jobs.running(db):
        job = await guide.pay.send("a", 0)
        with pytest.raises(JobFailed):
            await job.result()
    assert len((await db.story("shop.pay", job.id)).of("tasks").failures) == 6


async def test_the_recipe_for_retry_settings_runs_failed_jobs_again(guide, db):
    async with guide.jobs.running(db):
        job = await guide.pay.send("a", 0)
        await trio.sleep(10)
        await guide.keep_trying()
        await trio.sleep(1)
        assert (await job.status()).state == "retrying"


async def test_the_recipe_for_the_final_failure(guide, db):
    async with guide.jobs.running(db):
        with pytest.raises(JobFailed):
            await (await guide.pay.send("a", 0)).result()
        await trio.sleep(1)
    assert guide.unpaid == [("a", "ValueError: nothing to pay")]


async def test_the_recipe_for_fan_in_outlasts_a_failed_part_and_a_restart(guide, db, capsys):
    async with guide.jobs.running(db, worker=False):
        job = await guide.pay_all.send({"a": 1, "b": 0, "c": 2})
        with trio.move_on_after(0.5):
            await guide.jobs.worker().run(db, signals=False)
        async with guide.jobs.running(db):
            assert await job.result() == 3
            await trio.sleep(1)
    assert len([one async for one in db.replay("shop.pay")]) == 3
    assert capsys.readouterr().out.endswith("/b is failed\nthank you for 3 cents\n")


async def test_the_recipe_for_a_shared_pool(guide, db):
    async with guide.reports.running(db):
        assert await (await guide.add.send(1, 2)).result() == 3


def test_the_service_has_at_most_fifty_lines():
    assert len([line for line in "".join(SERVICE).splitlines() if line]) <= 50


MORE_TESTS = """

@pytest.mark.parametrize("call", ["DELETE /bookings/b", "GET /bookings/b/receipt", "GET /exports/b"])
def test_an_unknown_id_gets_404(web, call):
    assert web.request(*call.split()).status_code == 404


def test_a_failed_payment_gets_409(web, chronos_node, monkeypatch):
    monkeypatch.setattr(bookings, "charge", AsyncMock(side_effect=OSError))
    web.post("/bookings/ann/payment", params={"cents": 95})
    chronos_node.advance(hours=1, wait_for="*")
    assert web.get("/bookings/ann/receipt").status_code == 409


def test_another_amount_gets_409(web):
    web.post("/bookings/ann/payment", params={"cents": 95})
    assert web.post("/bookings/ann/payment", params={"cents": 96}).status_code == 409


def test_an_invalid_id_gets_400(web):
    assert web.get("/exports/" + "x" * 200).status_code == 400
"""


@pytest.mark.long
@pytest.mark.parametrize("check", [["pytest", "-q"], ["mypy", "--strict", "bookings.py"]])
def test_the_tutorial_passes_its_checks(tmp_path, check):
    (tmp_path / "bookings.py").write_text("\n\n".join(SERVICE))
    (tmp_path / "test_bookings.py").write_text(TEST + MORE_TESTS)
    command = [sys.executable, "-m", *check]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout


@asynccontextmanager
async def one_node(folder):
    node = NodeProcess(folder / "data", folder / "node.log", ("--http", "off"))
    node.address = f"127.0.0.1:{free_port()}"

    async def crash():
        await node.kill()
        await node.start()

    async with node:
        await node.start()
        yield {"CHRONOS_SERVER": node.address}, crash


@asynccontextmanager
async def three_nodes(folder):
    cluster = Cluster(folder / "nodes", ("--http", "off"), pki=(pki := Pki(folder / "pki")))

    async def crash():
        async with connect(cluster.servers, **cluster.credentials) as db:
            [leader] = (await db.topic("bookings.pay")).leaders
        [name] = [name for name, one in cluster.nodes.items() if one.process.address == leader]
        await cluster.kill(name)

    async with cluster.running():
        secrets = {"CHRONOS_TLS_CA": str(pki.ca), "CHRONOS_TOKEN": pki.token}
        yield {"CHRONOS_SERVER": cluster.servers, **secrets}, crash


#: The payment provider hangs in the first call.
SLOW_PROVIDER = """

async def charge(booking, cents, real=charge):
    import asyncio, pathlib
    if not (started := pathlib.Path("started")).exists():
        started.touch()
        await asyncio.sleep(600)
    return await real(booking, cents)
"""


@pytest.mark.long
@pytest.mark.parametrize("nodes", [one_node, three_nodes])
async def test_the_service_survives_kills_of_its_worker_and_of_a_node(tmp_path, nodes):
    source = "\n\n".join(SERVICE).replace("jobs.running()", "jobs.running(worker=False)")
    (tmp_path / "bookings.py").write_text(source + SLOW_PROVIDER)
    port = free_port()
    async with nodes(tmp_path) as (variables, crash), trio.open_nursery() as nursery:

        async def run(program, *words, task_status):
            options = {"cwd": tmp_path, "env": os.environ | variables, "check": False}
            await trio.run_process([SCRIPTS / program, *words], task_status=task_status, **options)

        await nursery.start(run, "uvicorn", "bookings:app", "--port", str(port))
        worker = await nursery.start(run, "chronos", "worker", "bookings:jobs")
        transport = httpx.AsyncHTTPTransport(retries=8)
        url = f"http://127.0.0.1:{port}/bookings/ann"
        with trio.fail_after(100):
            async with httpx.AsyncClient(transport=transport, timeout=60) as web:
                (await web.post(f"{url}/payment?cents=95")).raise_for_status()
                while not (tmp_path / "started").exists():  # noqa: ASYNC110
                    await trio.sleep(0.05)
                nursery.start_soon(crash)
                worker.kill()
                command = "worker", "bookings:jobs", "--task", "pay", "--concurrency", "2"
                await nursery.start(run, "chronos", *command, "--wait", "30")
                receipt = await web.get(f"{url}/receipt")
        nursery.cancel_scope.cancel()
    assert receipt.json() == {"number": "R-ann-95"}


BLOCKING = """
import os, sys, bookings
def pay(name):
    return bookings.pay.send_sync(name, 1).result_sync(timeout=20).number
first = pay("parent")
if not (child := os.fork()):
    os._exit(pay("child") != "R-child-1")
print(first, os.waitpid(child, 0)[1], pay("again"))
"""


@pytest.mark.long
@pytest.mark.usefixtures("chronos_node")
def test_a_blocking_program_sends_and_waits_around_a_fork(tmp_path):
    (tmp_path / "bookings.py").write_text("\n\n".join(SERVICE))
    command = [SCRIPTS / "chronos", "worker", "bookings:jobs", "--backend", "trio"]
    with subprocess.Popen(command, cwd=tmp_path) as worker:
        try:
            printed = subprocess.check_output([sys.executable, "-c", BLOCKING], cwd=tmp_path)
        finally:
            worker.terminate()
    assert printed == b"R-parent-1 0 R-again-1\n"
