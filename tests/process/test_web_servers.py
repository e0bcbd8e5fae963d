"""The web examples under real gunicorn and uvicorn."""

import signal

import pytest
import trio

from chronosdb.client import connect
from tests.process.conftest import StartNode
from tests.process.harness import free_port, http_get
from tests.process.programs import Program
from tests.support.soak import soak_after
from tests.tidy.repository import ROOT

pytestmark = pytest.mark.long

EXAMPLES = ROOT / "docs/examples/web"
USERS = 16


@pytest.fixture
async def server(start_node: StartNode) -> str:
    node = await start_node()
    async with connect(node.address) as db:
        await db.create_topic("mails")
    return node.address


async def sign_up(port: int) -> None:
    async def request(user: int) -> None:
        assert await http_get(f"127.0.0.1:{port}", f"/{user}") == (202, "scheduled\n")

    async with trio.open_nursery() as nursery:
        for user in range(USERS):
            nursery.start_soon(request, user)


@pytest.mark.parametrize(
    "options", soak_after(1, ["--preload --threads 4", "", "-k gevent", "-k gevent --preload"])
)
async def test_gunicorn_publishes_and_exits(server: str, options: str) -> None:
    port = free_port()
    command = f"gunicorn wsgi_app:app --bind 127.0.0.1:{port} --workers 2 {options}"
    with (
        Program(EXAMPLES, server, *command.split()) as web,
        Program(EXAMPLES, server, "chronos", "worker", "wsgi_app:worker") as worker,
    ):
        await web.prints("Booting worker", 2)
        await sign_up(port)
        await worker.prints("welcome", USERS)
        await worker.stop()
        await web.stop()
        assert "Traceback" not in web.output + worker.output


async def test_uvicorn_runs_and_drains_an_embedded_worker(server: str) -> None:
    port = free_port()
    command = f"uvicorn asgi_app:app --host 127.0.0.1 --port {port}"
    with Program(EXAMPLES, server, *command.split()) as web:
        await web.prints("running on")
        await sign_up(port)
        await web.prints("welcome", USERS)
        web.process.terminate()
        await web.exits(-signal.SIGTERM)  # uvicorn raises the signal again after its shutdown.
        assert "Application shutdown complete" in web.output
    async with connect(server) as db:
        assert (await db.groups("mails"))[0].lag == 0
