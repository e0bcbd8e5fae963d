"""Fanout's handling of malformed responses and failing handlers."""

from typing import Any, cast

import msgspec
import pytest

from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.peers.rpc import RpcEndpoint
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, ProtocolError


class _Peer:
    """Responds to every request with the same bytes."""

    def __init__(self, response: bytes) -> None:
        self._response = response

    def serve(self, *_: object) -> None:
        """Ignore handler registration."""

    async def request(self, *_: object) -> bytes:
        return self._response


_DEEP = b"\x91" * 100_000 + b"\x90"


@pytest.mark.parametrize(
    "response",
    [
        b"",
        msgspec.msgpack.encode([7, 0, "code", b"\xff", False]),
        b"\x96\x07\x00\xa1c\xa1m\xc2\x81\xa1a" + _DEEP,
    ],
    ids=["nothing", "a wrong type", "too deep"],
)
async def test_a_malformed_response_raises_protocol_error(response):
    fanout = Fanout("n1", cast("Any", None), cast("RpcEndpoint", _Peer(response)))
    with pytest.raises(ProtocolError):
        await fanout.request("n2", m.DescribeGroup(0, "t", "g"), m.GroupReply)


class _Loopback:
    """Passes each request to the handler that was registered."""

    def serve(self, _name, method):
        self._method = method

    async def request(self, _peer, _name, body):
        return await self._method("n1", body)


async def test_a_bug_in_a_forwarded_request_fails_only_that_request(caplog):
    async def broken(*_):
        raise IndexError

    fanout = Fanout("n1", cast("Any", None), cast("RpcEndpoint", _Loopback()))
    fanout.serve(m.DescribeGroup, broken)
    with pytest.raises(ChronosError, match="unexpected error on node n1"):
        await fanout.request("n2", m.DescribeGroup(0, "t", "g"), m.GroupReply)
    assert "IndexError" in caplog.text
