"""Host conditions: low disk space, few file descriptors, host names and dual-stack IP."""

import fcntl
import json
import os
import resource
import shutil
import socket
import subprocess
import sys
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import trio

from chronosdb.client import ConnectionLost, connect, sync
from chronosdb.node.commands.demo import node_process
from chronosdb.node.processes import process
from tests.node.health.support import alerting
from tests.process.harness import TOPIC, chronos, client, free_port, http_get
from tests.tidy.repository import read

BOTH_IP_VERSIONS = """
import trio
from chronosdb.node.runtime.environment import TcpNetwork
from chronosdb.node.frontends.http import probes, server
from chronosdb.node.runtime.resources.budget import Budget
from chronosdb.node.runtime.clocks.clock import system_clock

async def main():
    listeners = await TcpNetwork().listen("::", 9000)
    async with trio.open_nursery() as nursery:
        http = server.Server(probes.NodeEndpoints(), None, 5000, Budget(), system_clock())
        await nursery.start(http.listen, "[::]:8080")
        for host in ("127.0.0.1", "::1"):
            for port in (9000, 8080):
                await (await trio.open_tcp_stream(host, port)).aclose()
        nursery.cancel_scope.cancel()

trio.run(main)
"""


@pytest.mark.long
async def test_check_metrics_and_alerts_agree_on_a_full_disk(start_node, tmp_path):
    if shutil.disk_usage(tmp_path).free > 2**40:
        pytest.skip("more space is free than can be reserved")
    http = f"127.0.0.1:{free_port()}"
    node = await start_node("--http", http, "--disk-reserve", "1TiB")
    done = await chronos("cluster", "status", "--check", "--json", node=node)
    reported = {one["kind"]: one["severity"] for one in json.loads(done.out)["problems"]}
    _, page = await http_get(http, "/metrics")
    assert done.code == 7
    assert reported == alerting(page) == {"disk_full": "critical"}


@pytest.mark.long
async def test_idle_connections_leave_descriptors_for_logs_and_monitoring(start_node):
    http = f"127.0.0.1:{free_port()}"
    node = await start_node("--http", http, "--handshake-timeout", "1m")
    resource.prlimit(node.pid, resource.RLIMIT_NOFILE, (128, 128))
    host, port = node.address.split(":")
    async with client(node) as db, AsyncExitStack() as idle:
        for _ in range(150):
            await idle.enter_async_context(await trio.open_tcp_stream(host, int(port)))
        with pytest.raises(ConnectionLost):
            await idle.enter_async_context(connect(node.address))
        assert (await db.publish(TOPIC, b"x")).offset == 0
        assert await http_get(http, "/health") == (200, "OK")


@pytest.mark.soak
async def test_a_node_advertises_its_name_not_the_address_behind_it(start_node):
    peer = f"localhost:{free_port()}"
    listen = f"localhost:{free_port()}"
    await start_node(
        *("--node-id", "n1"),
        *("--initial-cluster", f"n1={peer}"),
        *("--peer-listen", peer),
        *("--listen", listen),
    )
    async with connect(listen) as db:
        with trio.fail_after(30):
            while not (node := (await db.cluster.status()).nodes[0]).peer_address:  # noqa: ASYNC110
                await trio.sleep(0.05)
    assert node.peer_address == peer
    assert node.address == listen


@pytest.mark.long
@pytest.mark.parametrize("command", [process._COMMAND, node_process._NODE], ids=["worker", "demo"])
def test_child_processes_import_nothing_from_the_working_directory(command, tmp_path):
    (tmp_path / "queue.py").write_text("raise SystemExit('shadowed')")
    done = subprocess.run([*command, "--help"], cwd=tmp_path, capture_output=True, check=False)
    assert done.stderr == b""


@pytest.mark.long
def test_the_ipv6_wildcard_accepts_both_ip_versions_on_every_port():
    isolated = ["unshare", "-Urn", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    if not shutil.which("unshare") or subprocess.call([*isolated, "true"]):
        pytest.skip("needs a network namespace")
    if not socket.has_dualstack_ipv6():
        pytest.skip("needs IPv6")
    assert subprocess.call([*isolated, sys.executable, "-c", BOTH_IP_VERSIONS]) == 0


def test_the_systemd_unit_pulls_in_the_network_that_it_waits_for():
    unit = read("configs/systemd/chronosdb.service")
    assert "Wants=network-online.target\nAfter=network-online.target" in unit


@pytest.mark.soak
def test_a_node_whose_log_is_not_read_serves_stops_and_writes_it_at_the_next_start(tmp_path):
    program = Path(sys.executable).with_name("chronos-node")
    command = [program, "--data-dir", tmp_path, "--listen", "127.0.0.1:0", "--http", "off"]

    def serve_and_stop(stderr):
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=stderr, text=True) as node:
            try:
                with sync.connect(node.stdout.readline().split()[-1]) as db:
                    db.create_topic(TOPIC)
                    db.publish(TOPIC, b"x")
                node.terminate()
                log = node.communicate(timeout=30)[1]
            finally:
                node.kill()
        assert node.returncode == 0
        return log

    out, into = os.pipe()
    with os.fdopen(out), os.fdopen(into, "wb", 0) as full:
        full.write(bytes(fcntl.fcntl(into, fcntl.F_GETPIPE_SZ)))
        serve_and_stop(full)
    assert serve_and_stop(subprocess.PIPE).count("stopping on SIGTERM") == 2
    assert not (tmp_path / "unwritten-log").exists()


@pytest.mark.soak
def test_a_worker_that_fails_exits_although_its_log_is_not_read(tmp_path):
    (tmp_path / "app.py").write_text("raise RuntimeError('x' * 1_000_000)")
    command = [Path(sys.executable).with_name("chronos"), "worker", "app"]
    with subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.PIPE) as worker:
        assert worker.wait(60) == 1
