"""The manual's HTTP balancer, in front of three nodes of which one freezes."""

from contextlib import suppress
from functools import partial

import httpx
import pytest
import trio

from chronosdb.client import connect
from tests.process.harness import free_port
from tests.process.http_support import HAPROXY, block, client, haproxy, needs
from tests.process.typescript.fleet import Fleet, HttpCluster, settled
from tests.process.typescript.toolchain import build, needs_node, tool
from tests.support.waiting import until


def settings_for(cluster, port):
    text = block("docs/http.md", "text", "mode http").replace(" :8080", f" 127.0.0.1:{port}")
    for name, address in cluster.http.items():
        text = text.replace(f"{name}:8080", address)
    return text


async def avoids_the_frozen_node(http):
    with suppress(httpx.TimeoutException):
        replies = [await http.get("/whoami", timeout=2) for _ in range(6)]
        return all(one.is_success for one in replies)
    return False


@needs_node
@needs(HAPROXY, "needs HAProxy")
@pytest.mark.long
async def test_a_frozen_node_is_taken_out_while_jobs_go_on(tmp_path, nursery):
    built = await build(tmp_path / "built")
    fleet = Fleet(nursery, built, "jobs")
    cluster = HttpCluster(tmp_path / "cluster")
    port = free_port()
    async with (
        cluster.running(),
        haproxy(tmp_path, settings_for(cluster, port), port) as url,
        client(f"127.0.0.1:{port}") as http,
    ):
        with trio.fail_after(200):
            async with connect(cluster.servers, timeout=60) as db:
                await db.create_topic("jobs", partitions=3)
            await settled(partial(cluster.level, "jobs", lagging=True))
            await fleet.add(url)
            cluster["n1"].pause()
            await tool("node", built / "test/programs/producer.js", url, "0", "50")
            await settled(partial(avoids_the_frozen_node, http))
            await until(lambda: set(fleet.logged("end")) == set(range(50)), 200)
            cluster["n1"].resume()
            await fleet.stop()
