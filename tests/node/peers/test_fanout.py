"""What a node makes of the answers of others."""

from __future__ import annotations

from typing import Any, cast

import msgspec
import pytest

from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.peers.rpc import RpcEndpoint
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ProtocolError


class _Peer:
    """Answers every question with the same bytes."""

    def __init__(self, answer: bytes) -> None:
        self._answer = answer

    def serve(self, *_: object) -> None:
        """Nobody asks."""

    async def request(self, *_: object) -> bytes:
        return self._answer


_DEEP = b"\x91" * 100_000 + b"\x90"


@pytest.mark.parametrize(
    "answer",
    [
        b"",
        msgspec.msgpack.encode([7, 0, "code", b"\xff", False]),
        b"\x96\x07\x00\xa1c\xa1m\xc2\x81\xa1a" + _DEEP,
    ],
    ids=["nothing", "a wrong type", "too deep"],
)
async def test_an_answer_that_cannot_be_read_is_an_error_to_whoever_asked(answer: bytes) -> None:
    """The one kind that everybody who asks expects."""
    fanout = Fanout("n1", cast("Any", None), cast("RpcEndpoint", _Peer(answer)))
    with pytest.raises(ProtocolError):
        await fanout.request("n2", m.DescribeGroup(0, "t", "g"), m.GroupReply)
