"""Runs each scenario once for each client."""

import os
import shlex
import sys
from pathlib import Path

import pytest
import trio

from bench.node_process import NodeProcess
from chronosdb.client import connect
from tests.conformance.proxy import Proxy
from tests.conformance.scene import CeleryScene, DjangoScene, Scene
from tests.process.harness import free_port
from tests.process.typescript.toolchain import build, needs_node
from tests.support.soak import soak

OTHER = shlex.split(os.environ.get("CHRONOSDB_TEST_DRIVER", ""))
CLIENTS = [
    "async",
    "def",
    pytest.param("typescript", marks=needs_node),
    soak("celery"),
    *(OTHER and ["other"]),
]


@pytest.fixture(scope="session", params=CLIENTS)
def client(request):
    return request.param


@pytest.fixture(scope="session")
def command(client, tmp_path_factory):
    if client == "typescript":
        built = trio.run(build, tmp_path_factory.mktemp("built"))
        return ["node", built / "test/programs/driver.js"]
    if client == "celery":
        return [sys.executable, Path(__file__).with_name("celery_driver.py")]
    if client == "django":
        return [sys.executable, Path(__file__).with_name("django_driver.py")]
    python = [sys.executable, "-P", Path(__file__).with_name("python_driver.py"), client]
    return OTHER if client == "other" else python


@pytest.fixture(scope="package")
def node(tmp_path_factory):
    http = f"127.0.0.1:{free_port()}"
    with NodeProcess(tmp_path_factory.mktemp("node"), ["--http", http]) as process:
        process.http = http
        yield process


@pytest.fixture
async def scene(client, command, node, nursery, tmp_path):
    proxy = Proxy(nursery)
    addresses = {"native": await proxy.to(node.address), "http": await proxy.to(node.http)}
    async with connect(node.address, timeout=60) as db:
        kind = {"celery": CeleryScene, "django": DjangoScene}.get(client, Scene)
        yield kind(nursery, command, tmp_path, db, proxy=proxy, addresses=addresses)
