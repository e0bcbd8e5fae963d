"""The exposure rule, the Host and Origin checks, and the client that a worker is told about."""

import json

import httpx
import pytest

from chronosdb.node.configuration.config import Address, Config
from chronosdb.node.frontends.http import forwarded
from chronosdb.node.frontends.http.counts import RequestCounts
from chronosdb.node.frontends.http.guard import Guard
from chronosdb.node.runtime.scheduling.admission import Admission
from tests.support.http_transport import MemoryTransport, server_of

EXPOSED = {"http": Address("0.0.0.0", 8080), "insecure_i_know": True}


async def show_certificate(exchange):
    await exchange.respond(200, {}, json.dumps(exchange.credentials().certificate_name).encode())


async def get(app, headers):
    async with httpx.AsyncClient(transport=MemoryTransport(server_of(app))) as client:
        return await client.get("http://localhost:8080/", headers=headers)


@pytest.mark.parametrize(
    ("settings", "headers", "status"),
    [
        ({}, {}, 200),
        ({"http_api": "off"}, {}, 404),
        (EXPOSED, {}, 404),
        (EXPOSED | {"admin_token_file": "/token"}, {}, 200),
        (EXPOSED | {"http_api": "on"}, {"host": "192.0.2.1:80"}, 200),
        (EXPOSED | {"http_api": "on"}, {"host": "other.example"}, 421),
        ({}, {"host": "[::1]:9"}, 200),
        ({}, {"host": "192.0.2.1"}, 421),
        ({}, {"host": "localhost.other.example"}, 421),
        ({}, {"host": "localhost:80@other.example"}, 421),
        ({}, {"host": ""}, 421),
        (
            {"http_hosts": ("db.example",)},
            {"host": "DB.example", "origin": "https://db.example"},
            200,
        ),
        ({}, {"origin": "http://localhost:8080"}, 200),
        ({}, {"origin": "http://localhost:3000"}, 403),
        ({}, {"origin": "http://localhost:8080.other.example"}, 403),
        ({}, {"origin": "null"}, 403),
    ],
)
async def test_only_intended_requests_pass(settings, headers, status):
    response = await get(
        Guard(
            show_certificate, Config(**settings), lambda _host: False, RequestCounts(), Admission()
        ),
        headers,
    )
    assert response.status_code == status
    assert response.headers["content-security-policy"].startswith("default-src 'none'")
    assert response.headers["x-content-type-options"] == "nosniff"


@pytest.mark.parametrize(
    ("signed", "known", "name"), [(b"a", b"a", "app"), (b"b", b"a", None), (b"", b"", None)]
)
async def test_a_forwarded_certificate_name_needs_the_secret(signed, known, name):
    value = forwarded.describe_client("", "app", signed)
    app = forwarded.with_forwarded_client(show_certificate, known)
    assert (await get(app, {forwarded.HEADER: value})).json() == name


async def test_scripts_load_through_a_proxy_that_changes_the_host_but_data_does_not():
    guard = Guard(show_certificate, Config(), lambda _host: False, RequestCounts(), Admission())
    async with httpx.AsyncClient(
        transport=MemoryTransport(server_of(guard)),
        base_url="http://localhost:8080",
        headers={"origin": "http://proxy.example"},
    ) as client:
        assert (await client.get("/static/app.js")).status_code == 200
        refusal = await client.post("/api/v1/topics/t/events")
        assert refusal.status_code == 403
        assert "$http_host" in refusal.json()["detail"]
