"""What a real node answers to requests that are given byte for byte."""

import json
import os
import re
from random import Random

import pytest
import trio

from tests.process.http_protocol import cases
from tests.process.http_protocol.conversation import Conversation, connect, converse
from tests.process.http_support import client, get_until

pytestmark = pytest.mark.long

CASES = cases.USUAL | cases.UNUSUAL | cases.LARGE
ALL_CASES = CASES | cases.AMBIGUOUS | cases.WHOLE_URLS | cases.UNENCODED


@pytest.fixture(params=["address", "supervisor"])
def port(request):
    return request.getfixturevalue(request.param)


def comparable(outcome):
    """Leave out the values that change."""
    for reply in outcome[0]:
        for name in reply.headers.keys() & {b"date", b"chronos-feature-level"}:
            reply.headers[name] = b""
    return [without_age(reply) for reply in outcome[0]], outcome[1]


def without_age(reply):
    body = re.sub(rb',"age_ms":\d+', b"", reply.body)
    if body == reply.body:
        return reply
    length = int(reply.headers[b"content-length"]) - len(reply.body) + len(body)
    return reply._replace(headers=reply.headers | {b"content-length": b"%d" % length}, body=body)


@pytest.mark.parametrize("name", ALL_CASES)
async def test_a_request_gets_its_statuses(port, name):
    case = ALL_CASES[name]
    replies, stays_open = await converse(port, *case[:2])
    assert [reply.status for reply in replies] == case.statuses
    assert stays_open == case.stays_open


@pytest.mark.parametrize("name", CASES)
async def test_a_response_is_that_of_the_release(address, released, name):
    expected = comparable(await converse(released, *CASES[name][:2]))
    assert comparable(await converse(address, *CASES[name][:2])) == expected


async def test_generated_requests_get_the_responses_of_the_release(address, released):
    """Set HTTP_EXAMPLES for a longer run."""
    statuses = set()
    for seed in range(int(os.environ.get("HTTP_EXAMPLES", "300"))):
        data = cases.generated(Random(seed))
        expected = comparable(await converse(released, data))
        assert comparable(await converse(address, data)) == expected, data
        statuses.update(reply.status for reply in expected[0])
    assert statuses >= {100, 200, 400, 403, 404, 405, 415, 421}


async def test_a_client_that_expects_to_continue_is_told_before_its_body(port):
    async with await connect(port) as stream:
        await stream.send_all(cases.post(cases.LENGTH, b"Expect: 100-continue", body=b""))
        assert (await stream.receive_some()).startswith(b"HTTP/1.1 100 ")
        await stream.send_all(cases.EVENT)
        [reply] = await Conversation(stream).replies()
    assert json.loads(reply.body)["duplicate"]


async def test_a_refusal_does_not_wait_for_the_body(port):
    async with await connect(port) as stream:
        await stream.send_all(cases.post(cases.LENGTH, target=b"/none", body=b"{"))
        with trio.fail_after(20):
            [reply] = await Conversation(stream).replies()
            assert not await stream.receive_some()
    assert reply.status == 404


async def test_a_body_that_is_cut_off_stores_nothing(port):
    async with await connect(port) as stream, client(port) as http:
        await stream.send_all(cases.post(cases.LENGTH, body=b'{"id": "cut", "payload": ""}'))
        await stream.send_eof()
        await Conversation(stream).replies()
        assert (await http.get("/topics/t/events/cut")).status_code == 404


@pytest.mark.parametrize("method", [b"POST", b"post"])
async def test_a_disconnect_ends_a_long_poll(port, method):
    group = f"/topics/t/groups/{method.hex()}"
    line = {"method": method, "target": f"/api/v1{group}/pull".encode()}
    body = b'{"wait": 60, "start": "latest"}'
    async with client(port) as http:
        async with await connect(port) as stream:
            await stream.send_all(cases.post(b"Content-Length: %d" % len(body), body=body, **line))
            await get_until(http, group, lambda found: found["members"])
        await get_until(http, group, lambda found: not found["members"])
