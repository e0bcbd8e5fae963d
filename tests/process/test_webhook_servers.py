"""The same events to real servers that answer in ordinary but awkward ways."""

import base64
import os
import shutil
import sys
from collections import Counter
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
import trio

from chronosdb.client import Event, connect
from tests.process.harness import NodeProcess, chronos, free_port
from tests.process.http_support import NGINX, needs, nginx
from tests.process.loopback_receiver import loopback_receiver

pytestmark = pytest.mark.soak

ENDPOINTS = Path(__file__).with_name("endpoints")
NODE_JS = shutil.which("node")
PYTHON = sys.executable, "-m"
#: Each command lacks its port.
SERVERS = {
    "gunicorn": [*PYTHON, "gunicorn", "apps:wsgi", "--threads=16", "--bind=127.0.0.1:{}"],
    "uvicorn": [*PYTHON, "uvicorn", "apps:asgi", "--lifespan=off", "--no-access-log", "--port={}"],
    "node": [NODE_JS, str(ENDPOINTS / "server.js"), "{}"],
}
#: How the endpoint answers, and the failed calls that this means for each event.
WAYS = {"ok": 0, "no-content": 0, "doubled": 0, "streamed": 0, "login": 0, "busy": 1, "broken": 1}
EVENTS = [
    Event(payload=b"{}", message_id="small"),
    Event(payload=bytes(300_000), message_id="large"),
    Event(payload=b"{}", message_id="wordy", key="é" * 512, meta={"traceback": "\n" * 30_000}),
]


async def listening(port):
    with trio.fail_after(60):
        while True:
            with suppress(OSError):
                await (await trio.open_tcp_stream("127.0.0.1", port)).aclose()
                return
            await trio.sleep(0.05)


@needs(NGINX and NODE_JS, "needs nginx and Node.js: apt-get install nginx nodejs")
async def test_every_handler_finishes_each_event_once(tmp_path):
    ports = {name: free_port() for name in SERVERS}
    location = (
        f"location / {{ proxy_pass http://127.0.0.1:{ports['gunicorn']}; proxy_http_version 1.1;"
        " proxy_buffering off; client_body_buffer_size 1m; }"
    )
    allow = "--webhook-allow", "http://127.0.0.1:*", "--webhook-allow-net", "127.0.0.1"
    environment = os.environ | {"PYTHONPATH": str(ENDPOINTS), "HOME": str(tmp_path)}
    async with (
        trio.open_nursery() as nursery,
        nginx(tmp_path, location) as url,
        NodeProcess(tmp_path / "data", tmp_path / "log", allow) as node,
    ):
        for name, words in SERVERS.items():
            command = [word.format(ports[name]) for word in words]
            nursery.start_soon(partial(trio.run_process, command, cwd=tmp_path, env=environment))
        await node.start()
        ports["nginx"] = int(url.rpartition(":")[2])
        async with connect(node.address, timeout=60) as db:
            await db.create_topic("t")
            for server, port in ports.items():
                await listening(port)
                for way in WAYS:
                    await db.webhooks.create(
                        "t",
                        f"{server}.{way}",
                        f"http://127.0.0.1:{port}/{way}",
                        headers={"Authorization": "Bearer letmein"} if way == "login" else None,
                        concurrency=1,
                        backoff=1,
                    )
            await db.publish_many("t", EVENTS)
            with trio.fail_after(90):
                while any(group.lag for group in await db.groups("t")):  # noqa: ASYNC110
                    await trio.sleep(0.2)
                while (tmp_path / "finished").read_text().count("\n") < len(WAYS) * 12:  # noqa: ASYNC110
                    await trio.sleep(0.2)
            failed = {one.group: one.status.failed for one in await db.webhooks.list()}
        nursery.cancel_scope.cancel()
    assert failed == {f"{one}.{way}": WAYS[way] * len(EVENTS) for one in ports for way in WAYS}
    finished = Counter((tmp_path / "finished").read_text().splitlines())
    assert finished == {f"{group} {event.message_id}": 1 for group in failed for event in EVENTS}


@needs(NGINX, "nginx is not installed: apt-get install nginx")
async def test_the_command_gives_a_webhook_headers_and_a_secret_for_calls_through_a_proxy(tmp_path):
    secret = "whsec_" + base64.b64encode(bytes(range(32))).decode()
    (tmp_path / "secret").write_text(secret + "\n")
    (tmp_path / "headers").write_text("Authorization: Bearer letmein\n")
    async with loopback_receiver() as receiver:
        # nginx forwards a request whose target is a URL, as any proxy does.
        location = f"location / {{ proxy_pass {receiver.origin}; proxy_set_header via nginx; }}"
        async with nginx(tmp_path, location) as url:
            proxy = url.replace("localhost", "127.0.0.1")
            options = "--webhook-allow", "http://app.example", "--webhook-proxy", proxy
            async with NodeProcess(tmp_path / "data", tmp_path / "log", options) as node:
                await node.start()
                created = await chronos(
                    "webhook",
                    "create",
                    "t",
                    "g",
                    *("--url", "http://app.example/due"),
                    *("--header", f"@{tmp_path}/headers"),
                    *("--header", "X-Shop: 7"),
                    *("--secret-file", str(tmp_path / "secret")),
                    node=node,
                )
                await chronos("publish", "t", "{}", node=node)
                await receiver.until(1, within_s=30)
    [call] = receiver.calls
    assert [call.headers[name] for name in ("authorization", "x-shop", "via")] == [
        "Bearer letmein",
        "7",
        "nginx",
    ]
    assert call.is_signed_with(secret)
    assert "authorization, x-shop" in created.out
    assert not any(text in created.out + created.err for text in ("letmein", secret))


#: What nginx does with methods other than POST.
GATEWAYS = {
    "passes": "",
    "refuses": "limit_except POST { deny all; }",
    "drops": "if ($request_method != POST) { return 444; }",
    "answers": "if ($request_method = OPTIONS) { return 204; }",
}
FRAMEWORKS = {
    "flask": [*PYTHON, "gunicorn", "flask_app:app", "--threads=32", "--bind=127.0.0.1:{}"],
    "express": [NODE_JS, str(ENDPOINTS / "express_app.js"), "{}"],
}


async def until_no_lag(db):
    # Jitter decides how many attempts fall into the time in which they do not count. One more
    # doubles the backoff of those that follow, from about 80 s in all.
    with trio.fail_after(280):
        while any(group.lag for group in await db.groups("t")):  # noqa: ASYNC110
            await trio.sleep(0.5)


@needs(
    NGINX and NODE_JS and (ENDPOINTS / "node_modules").exists(),
    "needs nginx, and `npm install --no-package-lock --prefix tests/process/endpoints`",
)
async def test_behind_any_gateway_an_outage_is_outlasted_and_a_bad_event_dies(tmp_path):
    ports = {name: free_port() for name in FRAMEWORKS}
    rules = {
        f"{framework}.{gateway}": f"{rule} proxy_pass http://127.0.0.1:{port};"
        for framework, port in ports.items()
        for gateway, rule in GATEWAYS.items()
    }
    locations = "".join(
        f"location /{group} {{ {rule} proxy_read_timeout 700ms; }}" for group, rule in rules.items()
    )
    allow = "--webhook-allow", "http://127.0.0.1:*", "--webhook-allow-net", "127.0.0.1"
    environment = os.environ | {"PYTHONPATH": str(ENDPOINTS), "HOME": str(tmp_path)}
    async with (
        trio.open_nursery() as nursery,
        nginx(tmp_path, locations) as url,
        NodeProcess(tmp_path / "data", tmp_path / "log", allow) as node,
    ):
        for name, words in FRAMEWORKS.items():
            command = [word.format(ports[name]) for word in words]
            nursery.start_soon(partial(trio.run_process, command, cwd=tmp_path, env=environment))
            await listening(ports[name])
        await node.start()
        async with connect(node.address, timeout=60) as db:
            await db.create_topic("t")
            for group in rules:
                await db.webhooks.create(
                    "t",
                    group,
                    f"{url.replace('localhost', '127.0.0.1')}/{group}",
                    headers={"Authorization": "Bearer letmein"},
                    timeout=1,
                    max_attempts=3,
                    backoff=0.1,
                )
            (tmp_path / "away").touch()
            await db.publish("t", b"{}", message_id="good")
            await trio.sleep(10)
            (tmp_path / "away").unlink()
            await until_no_lag(db)
            await db.publish("t", b"{}", message_id="bad")
            await trio.sleep(1)
            await until_no_lag(db)
            letters = {(one.group, one.message_id) async for one in db.dlq.list("t")}
        nursery.cancel_scope.cancel()
    assert letters == {(group, "bad") for group in rules}
    jobs = Counter((tmp_path / "jobs").read_text().splitlines())
    assert set(jobs) == {f"{group} {name}" for group in rules for name in ("good", "bad")}
    assert max(jobs.values()) <= 15
