"""The supervisor's HTTP endpoints, with healthy and failed workers."""

import pytest
import trio
from trio.testing import memory_stream_pair

from chronosdb.node.api.access import Credentials
from chronosdb.node.processes.endpoints import WorkerEndpoints, fetch
from chronosdb.node.processes.process import WorkerProcess
from chronosdb.node.processes.ready_message import ReadyMessage
from chronosdb.node.runtime.environment import Listeners
from chronosdb.node.runtime.life_cycle import LifeCycle

OK = b"HTTP/1.1 200 \r\ncontent-type: text/plain\r\n\r\n"
LEASELESS = b"HTTP/1.1 503 \r\n\r\nNO LEASE"


class FakeNetwork:
    """A `Network` on which each host returns one fixed response."""

    def __init__(self, **by_host: bytes) -> None:
        self.by_host = by_host

    async def listen(self, host: str, port: int) -> Listeners:
        raise AssertionError((host, port))

    async def open_stream(self, host: str, port: int) -> trio.abc.HalfCloseableStream:
        assert port == 80
        if host not in self.by_host:
            raise OSError("connection refused")
        here, there = memory_stream_pair()
        await there.send_all(self.by_host[host])
        await there.send_eof()
        return here


def worker(name: str, *, serves: bool = True) -> WorkerProcess:
    """Return a worker whose HTTP host is its name."""
    one = WorkerProcess(name, lambda _before: (), 0.0)
    one.serving = ReadyMessage(f"{name}:1", f"{name}:80") if serves else None
    return one


def pages(network: FakeNetwork, *workers: WorkerProcess, has_started=True) -> WorkerEndpoints:
    life = LifeCycle()
    if has_started:
        life.serve()
        life.finish_start()
    return WorkerEndpoints(workers, network, b"secret", life)


async def test_ready_needs_all_workers_and_lists_those_that_fail() -> None:
    network = FakeNetwork(a=OK + b"READY", b=LEASELESS)
    assert (await pages(network, worker("a")).respond("/ready", Credentials()))[::2] == (
        200,
        b"READY",
    )
    them = [worker("a"), worker("b"), worker("c"), worker("d", serves=False)]
    status, _, body = await pages(network, *them).respond("/ready", Credentials())
    assert status == 503
    assert body == b"b: NO LEASE\nc: NO ANSWER\nd: DOWN\n"


async def test_metrics_include_reachable_workers_and_mark_the_rest_down() -> None:
    network = FakeNetwork(a=OK + b"# HELP x X.\n# TYPE x gauge\nx 1.0\n")
    them = pages(network, worker("a"), worker("b", serves=False))
    status, _, body = await them.respond("/metrics", Credentials())
    assert status == 200
    lines = body.decode().splitlines()
    assert 'x{worker="a"} 1.0' in lines
    assert 'chronosdb_worker_up{worker="a"} 1.0' in lines
    assert 'chronosdb_worker_up{worker="b"} 0.0' in lines


async def test_ready_waits_for_the_workers_that_are_still_to_be_added() -> None:
    them = pages(FakeNetwork(a=OK + b"READY"), worker("a"), has_started=False)
    status, _, body = await them.respond("/ready", Credentials())
    assert status == 503
    assert body == b"STARTING"


async def test_health_and_unknown_paths_do_not_contact_workers() -> None:
    them = pages(FakeNetwork(), worker("a"))
    assert (await them.respond("/health", Credentials()))[::2] == (200, b"OK")
    assert (await them.respond("/", Credentials()))[0] == 404


@pytest.mark.parametrize("answer", [b"", b"HTTP", b"HTTP/1.1 200", b"HTTP/1.1 two\r\n\r\n"])
async def test_a_malformed_http_response_is_rejected(answer: bytes) -> None:
    with pytest.raises(ValueError, match=r"an HTTP response|invalid literal"):
        await fetch(FakeNetwork(a=answer), "a:80", "/")


async def problems_on(them: WorkerEndpoints) -> list[str]:
    _, _, body = await them.respond("/metrics", Credentials())
    return [line for line in body.decode().splitlines() if line.startswith("chronosdb_problem")]


async def test_a_worker_without_metrics_is_a_problem() -> None:
    them = pages(FakeNetwork(a=OK + b"# HELP x X.\nx 1.0\n"), worker("a"), worker("hangs"))
    assert await problems_on(them) == ['chronosdb_problem{worker="hangs",kind="node_down"} 1.0']


async def test_a_machine_that_serves_nothing_reports_no_leader_once() -> None:
    them = pages(FakeNetwork(), worker("a", serves=False), worker("b", serves=False))
    assert await problems_on(them) == [
        'chronosdb_problem{worker="a",kind="node_down"} 1.0',
        'chronosdb_problem{worker="a",kind="no_leader"} 1.0',
        'chronosdb_problem{worker="b",kind="node_down"} 1.0',
    ]
