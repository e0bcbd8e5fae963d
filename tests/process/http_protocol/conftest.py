from contextlib import contextmanager

import click
import httpx
import pytest

from bench.host import free_ports
from bench.node_process import NodeProcess
from tests.process.http_protocol.cases import EVENT
from tests.support.releases import PREVIOUS, extract


@contextmanager
def prepared(directory, workers=1):
    """Run a node that has the topic and event of the cases, and yield its HTTP address."""
    address, peers, *_ = (f"127.0.0.1:{port}" for port in free_ports(4))
    options = ("--workers", str(workers), "--workers-port", "0", "--peer-listen", peers)
    with NodeProcess(directory, ("--http", address, *options)):
        url = f"http://{address}/api/v1/topics/t"
        headers = {"content-type": "application/json"}
        with httpx.Client(headers=headers, trust_env=False, timeout=40) as http:
            http.put(url).raise_for_status()
            http.post(url + "/events", content=EVENT).raise_for_status()
        yield address
    assert "unexpected error" not in (directory / "stderr.txt").read_text()


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    with prepared(tmp_path_factory.mktemp("node")) as found:
        yield found


@pytest.fixture(scope="module")
def supervisor(tmp_path_factory):
    with prepared(tmp_path_factory.mktemp("workers"), 2) as found:
        yield found


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    """The address of a node of the last release."""
    directory = tmp_path_factory.mktemp("released")
    try:
        _, variable = extract(PREVIOUS, directory / "source")
    except click.ClickException as error:
        pytest.skip(error.message)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(*variable.split("=", 1))
        with prepared(directory) as found:
            patch.undo()
            yield found
