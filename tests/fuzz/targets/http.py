"""Fuzz targets for HTTP: requests, receipts, page cursors, and the headers of webhook requests."""

import json
from base64 import urlsafe_b64encode
from contextlib import suppress
from itertools import takewhile
from typing import Final

import h11
import msgspec

from chronosdb.node.api.operations.stateless import Lease
from chronosdb.node.api.webhooks import targets as webhooks
from chronosdb.node.api.webhooks.definition import OwnHeaders
from chronosdb.node.configuration.origins import Origin
from chronosdb.node.frontends.http import paging
from chronosdb.node.frontends.http.exchange import headers_of
from chronosdb.node.frontends.http.parsing import (
    HeadReader,
    RequestHead,
    Unparsable,
    body_of,
    local_target,
    take_short_head,
)
from chronosdb.node.frontends.http.receipts import decode_receipts
from chronosdb.node.frontends.http.routes import (
    dead_letters,
    erasure,
    pending,
    replay,
)
from chronosdb.node.frontends.webhooks.request import (
    Delivery,
    head_bytes,
    request_headers,
    shortened,
)
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.meta import encode_meta
from tests.fuzz.samples import PLACE
from tests.fuzz.target import Feature, Target, error_feature
from tests.fuzz.targets.peer_calls import DEEP
from tests.fuzz.targets.wire import mutate_message
from tests.process.http_protocol import cases

_LEASE: Final = Lease(7, 1, 1_900_000_000_000)
#: As 0.9.0 writes it for partition 3.
_RECEIPT: Final = "AwAHAAAAAAAAAAEAADjTYLoBAAC-YpCK"
_LISTINGS: Final = (
    dead_letters._LISTING,
    erasure._ERASING,
    pending._LISTING,
    pending._WITHDRAWING,
    replay._LISTING,
)
_WEBHOOK: Final = webhooks.Target(
    topic="orders",
    group="hook",
    origin=Origin("https", "app.example", 443),
    path="/due",
    timeout_ms=1000,
    concurrency=1,
    secrets=[],
    headers=OwnHeaders(()),
    paused=False,
    obstacle="",
)


def _parsed(data: bytes, step: int) -> list[tuple[RequestHead, bytes]]:
    """Return the complete requests that a node finds if `data` arrives `step` bytes at a time."""
    found = []
    buffer = bytearray()
    reader = HeadReader()
    head = None
    with suppress(Unparsable):
        for start in range(0, len(data), step):
            buffer += data[start : start + step]
            while buffer:
                if head is None:
                    if (head := take_short_head(buffer) or reader.take(buffer)) is None:
                        break
                    body = body_of(head.headers)
                    content = b""
                content += body.take(buffer)
                if not body.has_more:
                    found.append((head, content))
                    reader = HeadReader()
                    head = None
    return found


def _requests(data: bytes) -> Feature:
    """Check that requests do not depend on how they are cut, and that h11 finds the same ones."""
    found = _parsed(data, len(data) + 1)
    for step in (1, 3, 7):
        assert _parsed(data, step) == found
    for head, content in found:
        other = h11.Connection(h11.SERVER)
        other.receive_data(data)
        request = other.next_event()
        headers = headers_of(request.headers)
        target = local_target(request.target, headers)
        assert head[:3] == (request.method.decode(), target, headers)
        assert not head.headers.keys() >= {b"content-length", b"transfer-encoding"}
        try:
            parts = takewhile(
                lambda one: type(one) is not h11.EndOfMessage, iter(other.next_event, None)
            )
            assert b"".join(part.data for part in parts) == content
        except h11.RemoteProtocolError:
            return "h11 limits the digits of a chunk's size, and interprets trailers"
        data = other.trailing_data[0]
    return tuple((head.method, len(head.headers), bool(content)) for head, content in found[:2])


def _receipt(data: bytes) -> Feature:
    """Check that no changed receipt names a lease."""
    text = data.decode(errors="replace")
    try:
        found = decode_receipts("orders", "billing", [text])
    except InvalidArgument:
        assert text != _RECEIPT
        return "refused"
    assert text == _RECEIPT
    assert found == {3: {_LEASE: text}}
    return "accepted"


def _cursor(data: bytes) -> Feature:
    """Check that each listing rejects a cursor or round-trips it, given as text or as its content."""
    features = []
    for text in (data.decode(errors="replace"), urlsafe_b64encode(data).decode().rstrip("=")):
        for listing in _LISTINGS:
            try:
                places = listing._decode(text, range(4), 4)
            except InvalidArgument as error:
                features.append(error_feature(error))
                continue
            assert listing._decode(paging._encode(places, 4), range(4), 4) == places
            features.append(len(places))
    return tuple(features)


def _cursor_seeds() -> list[bytes]:
    places = ({0: None, 3: None}, {1: 5}, {2: PLACE}, {0: [1_900_000_000_000, 7]})
    return [msgspec.msgpack.encode(one) for one in places]


def _webhook_headers(data: bytes) -> Feature:
    """Check that any stored headers, key and id give a valid request, which can be made to fit."""
    event = Delivery(0, _LEASE, 7, 1, 2, data[:128] or b"id", data[:64], data, data)
    full = request_headers(_WEBHOOK, event, 1_900_000_000_000)
    short = shortened(full, _WEBHOOK.path)
    for headers in (full, short or full):
        h11.Request(method="POST", target="/due", headers=[(b"host", b"app.example"), *headers])
        assert all(value.isascii() for _, value in headers)
    assert head_bytes(short or full) <= 8192
    if short is not None:
        kept, whole = (json.loads(dict(one)[b"chronos-meta"]) for one in (short, full))
        assert kept.items() <= whole.items()
        assert int(dict(short)[b"chronos-meta-omitted"]) == len(whole) - len(kept)
    return len(full), short is None


def _header_seeds() -> list[bytes]:
    small = {"Content-Type": "text/csv", "traceparent": "00-ab", "n": 1.5, "b": b"\xff"}
    return [encode_meta(small), encode_meta({**small, "large": "é\r\n" * 800})]


TARGETS = (
    Target(
        "http_requests",
        _requests,
        lambda: [case.data for case in (*cases.USUAL.values(), cases.WHOLE_URLS["url in GET"])],
        words=(
            b"\r\n",
            b"\n",
            b" ",
            b"\t",
            b",",
            b"0\r\n\r\n",
            cases.CHUNKED + b"\r\n",
            cases.LENGTH + b"\r\n",
        ),
        largest=1024,
    ),
    Target("receipts", _receipt, lambda: [_RECEIPT.encode()], words=(b"=", b"-", b"_", b"\n")),
    Target("cursors", _cursor, _cursor_seeds, mutate_message, DEEP),
    Target(
        "webhook_headers",
        _webhook_headers,
        _header_seeds,
        mutate_message,
        (*DEEP, b"\r\n", b"\x91" * 1200),
        memory_factor=128,
    ),
)
