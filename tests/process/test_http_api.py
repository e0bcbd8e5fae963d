"""The HTTP API of real processes: curl, workers, TLS, a cluster, and generated requests."""

import json
import os
import re
import shlex
import shutil
import signal
import sys
from functools import partial
from pathlib import Path

import pytest
import trio

from chronosdb.client import connect
from chronosdb.common.tls import client_context
from tests.process.cluster_nodes import Cluster
from tests.process.http_support import ROOT, client, get_until, serving
from tests.support.pki import Pki

GROUP = "/topics/orders/groups/billing"
#: The default of a cluster's machine. A standalone node relays each request.
DIRECT = ("--workers-http", "direct")
with_workers = pytest.mark.parametrize("workers", [1, pytest.param(2, marks=pytest.mark.soak)])


async def kill_group(process):
    os.killpg(process.pid, signal.SIGKILL)


@pytest.mark.skipif(not shutil.which("curl"), reason="curl is not installed")
@with_workers
@pytest.mark.soak
async def test_the_readme_line_and_a_worker_need_only_curl(tmp_path, workers):
    async with serving(tmp_path, workers) as node, client(node.http) as http:
        environment = {"PATH": os.environ["PATH"]}
        await http.put("/topics/orders", json={"partitions": 4, "settings": {"max_attempts": 1}})
        await http.put("/topics/notes")
        [line] = re.findall(r"^curl -H .*", (ROOT / "README.md").read_text(), re.MULTILINE)
        assert "localhost:8080" in line
        await trio.run_process(
            shlex.split(line.replace("localhost:8080", node.http)), env=environment
        )
        assert (await http.get("/topics/notes/events/a1")).json()["state"] == "pending"
        payloads = ["a", "b", "bad", "c", 'd "receipt":"x" \\n $(y)']
        events = [{"payload": text, "after": 0.2, "meta": {"receipt": "z"}} for text in payloads]
        await http.post("/topics/orders/batch", json={"events": events})
        script = ROOT / "docs/examples/curl_worker.sh"
        url = f"http://{node.http}/api/v1{GROUP}"
        command = [script, url, "sh", "-c", """grep -v '"bad"' >>done"""]
        options = {"cwd": tmp_path, "env": environment, "start_new_session": True}
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                partial(trio.run_process, command, deliver_cancel=kill_group, **options)
            )
            await get_until(http, GROUP, lambda g: sum(p["position"] for p in g["partitions"]) == 5)
            nursery.cancel_scope.cancel()
        done = [
            json.loads(line)["events"][0] for line in (tmp_path / "done").read_text().splitlines()
        ]
        assert sorted(["bad", *(event["payload"] for event in done)]) == payloads
        [letter] = (await http.get("/topics/orders/dead-letters")).json()["dead_letters"]
        assert letter["failure"]["reason"] == "exit status 1"
        with trio.fail_after(15):  # The killed worker's long poll ends with its connection.
            await get_until(http, GROUP, lambda group: not group["members"])


@with_workers
async def test_tokens_certificates_hosts_and_limits_apply_over_tls(tmp_path, workers):
    pki = Pki(tmp_path / "pki", "127.0.0.1", "db.example", "*.nodes.example")
    admin = {"authorization": f"Bearer {pki.token}"}
    async with (
        serving(tmp_path, workers, "--admin-token-file", pki.token_file, *pki.options) as node,
        connect(node.address, tls=pki.ca, token=pki.token) as db,
        client(node.http, "https", verify=client_context(pki.ca)) as http,
        client(node.http, "https", verify=pki.client("app.example")) as certified,
    ):
        await db.auth.create_user("app", certificate="app.example")
        await get_until(certified, "/whoami", lambda identity: identity["user"] == "app")
        assert (await http.put("/topics/t", headers=admin)).status_code == 200
        assert (await certified.head("/topics/t")).status_code == 403
        for host, status in (("db.example", 200), ("n1.nodes.example", 200), ("example", 421)):
            assert (await http.get("/whoami", headers={"host": host})).status_code == status
        health = await http.get(f"https://{node.http}/health", headers={"host": "example"})
        assert health.text == "OK"
        for headers, mib, status in (({}, 2, 401), (admin, 9, 413), (admin, 4, 200)):
            event = {"payload": "x" * (mib << 20)}
            assert (
                await http.post("/topics/t/events", json=event, headers=headers)
            ).status_code == status


@pytest.mark.soak
async def test_one_worker_serves_the_timeline_while_connections_rotate(tmp_path):
    async with serving(tmp_path, 2, *DIRECT) as node, client(node.http) as http:
        http.headers["connection"] = "close"
        servers = {(await http.get("/cluster")).json()["answered_by"] for _ in range(2)}
        assert len(servers) == 2
        await get_until(
            http, "/timeline", lambda _: True
        )  # The workers agree on a feature level first.
        history = (await get_until(http, "/timeline", lambda timeline: timeline["activity"]))[
            "activity"
        ]
        for _ in range(2):
            assert (await http.get("/timeline")).json()["activity"][:1] == history[:1]


@pytest.mark.soak
async def test_the_port_of_workers_serves_while_its_supervisor_is_busy(tmp_path):
    """A supervisor that relayed each request would limit the machine to one core."""
    async with serving(tmp_path, 2, *DIRECT) as node, client(node.http) as http:
        await http.put("/topics/t")
        node.send(signal.SIGSTOP)
        try:
            reply = await http.post("/topics/t/events", json={"payload": "x"})
        finally:
            node.send(signal.SIGCONT)
        assert reply.status_code == 200


@pytest.mark.soak
async def test_events_pulled_from_a_killed_node_are_acked_on_another(tmp_path):
    cluster = Cluster(tmp_path, ("--http", "127.0.0.1:0"))
    async with cluster.running():
        logs = (node.process.log_text() for node in cluster.nodes.values())
        first, second, third = (
            client(re.search(r"metrics are at ([\d.:]+)", log)[1]) for log in logs
        )
        async with first, second, third:
            await first.put("/topics/orders", json={"partitions": 3})
            await second.post("/topics/orders/batch", json={"events": [{"payload": ""}] * 30})
            receipts = []
            while len(receipts) < 30:
                pulled = (await first.post(GROUP + "/pull", json={"limit": 30, "wait": 9})).json()
                assert pulled["events"]
                receipts += [event["receipt"] for event in pulled["events"]]
            await cluster.kill("n1")
            assert (
                await third.post(GROUP + "/ack", json={"receipts": receipts})
            ).status_code == 204
            await get_until(
                second, GROUP, lambda g: sum(p["position"] for p in g["partitions"]) == 30
            )


#: Fixed names lead the generated requests to objects that exist.
SCHEMATHESIS = """
[parameters]
"path.topic" = "orders"
"path.group" = "billing"
"path.name" = "daily"
"body.topic" = "orders"
"body.wait" = 0

[[operations]]
include-operation-id = "delete_topic"
parameters = { "path.topic" = "spare" }
"""


@pytest.mark.soak
async def test_generated_requests_get_documented_responses_and_no_server_error(tmp_path):
    """Set HTTP_EXAMPLES and HTTP_SEED for a longer run, with boundary cases and two workers."""
    examples = os.environ.get("HTTP_EXAMPLES")
    (tmp_path / "schemathesis.toml").write_text(SCHEMATHESIS)
    async with serving(tmp_path, 2 if examples else 1) as node, client(node.http) as http:
        await http.put("/topics/spare")
        await http.put("/topics/orders", json={"partitions": 2})
        await http.put("/schedules/daily", json={"topic": "orders", "json": 1, "cron": "@daily"})
        events = [{"message_id": str(n), "payload": "x", "after": n % 2 * 999} for n in range(20)]
        await http.post("/topics/orders/batch", json={"events": events})
        [event] = (await http.post(GROUP + "/pull", json={"wait": 5})).json()["events"]
        await http.post(GROUP + "/nack", json={"receipts": [event["receipt"]], "dead_letter": True})
        command = [
            Path(sys.executable).with_name("schemathesis"),
            "run",
            f"http://{node.http}/api/v1/openapi.json",
            "--checks=not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance",
            f"--phases={'coverage,fuzzing' if examples else 'fuzzing'}",
            f"--max-examples={examples or 10}",
            f"--seed={os.environ.get('HTTP_SEED', '1')}",
            "--suppress-health-check=all",
            "--request-timeout=100",
        ]
        await trio.run_process(command, cwd=tmp_path, env={})
