"""Real clients publish to a real node, directly and through real proxies.

Each client sends the event twice to the URL that it is given, on one connection if it can: with a
length, and then in chunks. It prints the responses.
"""

import json
import os
import shutil
import sys
from functools import partial
from pathlib import Path

import httpx
import pytest

from tests.process.browser import CHROMIUM, FLAGS
from tests.process.harness import free_port
from tests.process.http_protocol import cases
from tests.process.http_support import HAPROXY, NGINX, haproxy, needs, nginx, run

pytestmark = pytest.mark.long

HERE = Path(__file__).parent
HAPROXY_CONF = """
listen api
    mode http
    timeout connect 30s
    timeout client 30s
    timeout server 30s
    bind 127.0.0.1:%d
    http-reuse always
    option httpchk
    http-check send meth GET uri /ready hdr host localhost
    server node %s check %s
"""
EVENT = cases.EVENT.decode()
PATH = cases.EVENTS.decode()
ENVIRONMENT = os.environ | {"no_proxy": "*", "GOPROXY": "off"}


def check(printed, count=2):
    assert [json.loads(line)["duplicate"] for line in printed.splitlines()] == [True] * count


async def curl(url, *flags):
    request = ("-sS", "-H", cases.JSON.decode(), "-d", EVENT, *flags, url + PATH)
    return await run("curl", *request, env=ENVIRONMENT)


@needs(shutil.which("curl"), "needs curl")
@pytest.mark.parametrize(
    "flag",
    [
        "--http1.0",
        "--http1.1",
        "--http2",
        "--http2-prior-knowledge",
        "-HTransfer-Encoding: chunked",
        "-HExpect: 100-continue",
        "-Xpost",
    ],
)
async def test_curl(address, flag):
    check(await curl(f"http://{address}", flag), 1)


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(["go", "run", "publish.go"], marks=needs(shutil.which("go"), "needs Go")),
        pytest.param(["java", "Publish.java"], marks=needs(shutil.which("javac"), "needs a JDK")),
        pytest.param(["node", "publish.mjs"], marks=needs(shutil.which("node"), "needs Node")),
        [sys.executable, "publish.py"],
    ],
    ids=lambda command: command[-1],
)
async def test_a_standard_library(address, command):
    check(await run(*command, f"http://{address}{PATH}", EVENT, cwd=HERE, env=ENVIRONMENT))


@needs(CHROMIUM, "needs Chromium")
def test_chromium(address):
    from playwright.sync_api import sync_playwright  # noqa: PLC0415 - slow to import

    publish = """async ([url, body]) => {
        const headers = { "content-type": "application/json" };
        const send = async () => (await fetch(url, { method: "POST", headers, body })).text();
        return (await Promise.all(Array.from({ length: 20 }, send))).join("");
    }"""
    with sync_playwright() as playwright:
        page = playwright.chromium.launch(executable_path=CHROMIUM, args=FLAGS).new_page()
        page.goto(f"http://{address}/")
        check(page.evaluate(publish, [PATH, EVENT]), 20)


def through_nginx(settings, directory, address):
    return nginx(directory, f"location / {{ proxy_pass http://{address}; {settings} }}")


def through_haproxy(settings, directory, address):
    port = free_port()
    return haproxy(directory, HAPROXY_CONF % (port, address, settings), port)


@needs(NGINX and HAPROXY, "needs nginx and HAProxy")
@pytest.mark.parametrize(
    "proxy",
    [
        partial(through_nginx, "proxy_http_version 1.0;"),
        partial(through_nginx, "proxy_http_version 1.1; proxy_request_buffering off;"),
        partial(through_haproxy, ""),
        partial(through_haproxy, "proto h2 check-proto h2"),
    ],
    ids=["nginx 1.0", "nginx 1.1", "haproxy 1.1", "haproxy 2"],
)
async def test_a_proxy(address, proxy, tmp_path):
    async with proxy(tmp_path, address) as url, httpx.AsyncClient(trust_env=False) as http:
        check(await run(sys.executable, HERE / "publish.py", url + PATH, EVENT))
        check(await curl(url, "-HExpect: 100-continue"), 1)
        size = (await http.head(url)).headers["content-length"]
        page = await http.get(url)
        assert len(page.content) == int(size)
        cached = await http.get(url, headers={"if-none-match": page.headers["etag"]})
        assert cached.status_code == 304
