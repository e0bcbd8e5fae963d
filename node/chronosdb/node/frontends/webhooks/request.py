"""The headers of a webhook request, signed as Standard Webhooks specifies (no I/O)."""

import hmac
import json
import re
from base64 import b64encode
from collections.abc import Hashable, Iterator
from hashlib import blake2b
from typing import Final, NamedTuple, TypeAlias
from urllib.parse import quote_from_bytes

import msgspec

from chronosdb.node.api.operations.stateless import Lease
from chronosdb.node.api.webhooks.targets import Target
from chronosdb.node.frontends.http.guard import WEBHOOK_AGENT
from chronosdb.node.frontends.http.models import header_value
from chronosdb.wire import EventBatch
from chronosdb.wire import messages as m
from chronosdb.wire.meta import decode_meta
from chronosdb.wire.unreadable import UNREADABLE

Headers: TypeAlias = list[tuple[bytes, bytes]]

#: Event headers that are also sent under their own name, if they are printable ASCII.
_PASSED_ON: Final = frozenset({"content-type", "traceparent", "tracestate"})
_PRINTABLE: Final = re.compile(r"[!-~]([ -~]{0,510}[!-~])?")
#: Tomcat and Jetty take 8 KiB for a request's head, and nginx and gunicorn as much for one line.
#: The rest is for the framing headers and those that proxies add.
_HEAD_BYTES: Final = 7 * 1024
#: What `chronos-meta` may take even beside a long URL, a long key and the webhook's own headers.
_META_BYTES_MIN: Final = 1024
_check_json: Final = msgspec.json.Decoder(msgspec.Raw).decode


class Delivery(NamedTuple):
    """A leased event."""

    partition: int
    lease: Lease
    offset: int
    published_ms: int
    due_ms: int
    message_id: bytes
    key: bytes | None
    meta: bytes
    payload: bytes

    @property
    def identity(self) -> Hashable:
        """What all attempts of the event have in common."""
        return self.partition, self.offset

    @property
    def source(self) -> Hashable:
        """Its key, or else its identity."""
        return self.key or self.identity

    @property
    def nbytes(self) -> int:
        """The most that its content takes during a call. Escaping can make headers six times larger."""
        return len(self.payload) + 7 * len(self.meta) + 4 * len(self.key or b"")


def deliveries(frame: m.Deliver) -> Iterator[Delivery]:
    """Yield the events of a frame."""
    batch = EventBatch(frame.batch)
    attempts = frame.attempts.cast("H")
    offsets = frame.offsets.cast("q")
    published = frame.published.cast("q")
    for i, position in enumerate(frame.positions.cast("q")):
        yield Delivery(
            frame.partition,
            Lease(position, attempts[i], frame.since_ms),
            offsets[i],
            published[i],
            batch.due[i],
            batch.message_id(i),
            batch.key(i),
            batch.meta(i),
            batch.payload(i),
        )


def request_headers(target: Target, event: Delivery, now_ms: int) -> Headers:
    """Return the headers for one attempt. Users' text is encoded, so it cannot end a header."""
    topic = target.topic
    group = target.group
    secrets = (one.value for one in target.secrets if one.info.signs_at(now_ms))
    name = _webhook_id(target, event)
    timestamp = b"%d" % (now_ms // 1000)
    signed = b".".join((name, timestamp, event.payload))
    signatures = (b"v1," + b64encode(hmac.digest(secret, signed, "sha256")) for secret in secrets)
    headers = {
        b"user-agent": WEBHOOK_AGENT.encode(),
        b"webhook-id": name,
        b"webhook-timestamp": timestamp,
        b"webhook-signature": b" ".join(signatures),
        b"chronos-topic": topic.encode(),
        b"chronos-group": group.encode(),
        b"chronos-message-id": quote_from_bytes(event.message_id, "/:").encode(),
        b"chronos-schedule-ts": b"%d" % event.due_ms,
        b"chronos-attempt": b"%d" % event.lease.attempt,
    }
    if event.key:
        headers[b"chronos-key"] = quote_from_bytes(event.key, "/:").encode()
    headers.update(target.headers.pairs)
    if event.meta:
        headers = dict(_meta_headers(event.meta)) | headers
    if b"content-type" not in headers:
        headers[b"content-type"] = _content_type(event.payload)
    return list(headers.items())


def check_headers(size: int) -> Headers:
    """Return the headers of a request without an event, padded to at least `size` bytes.

    The webhook's own headers are left out, because their credentials could let it run the job.
    """
    headers = [(b"user-agent", WEBHOOK_AGENT.encode())]
    if (missing := size - head_bytes(headers)) > 0:
        headers.append((b"chronos-padding", b"x" * missing))
    return headers


def head_bytes(headers: Headers) -> int:
    """Return the size of headers on the wire."""
    return sum(len(name) + len(value) + 4 for name, value in headers)


def shortened(headers: Headers, path: str) -> Headers | None:
    """Leave out the event's largest headers until any server takes the rest; None if none need go."""
    by_name = dict(headers)
    text = by_name.get(b"chronos-meta", b"")
    excess = min(len(path) + head_bytes(headers) - _HEAD_BYTES, len(text) - _META_BYTES_MIN)
    if excess <= 0:
        return None
    meta = json.loads(text)
    sizes = {name: len(_compact({name: value})) - 1 for name, value in meta.items()}
    for name in sorted(sizes, key=sizes.__getitem__, reverse=True):
        del meta[name]
        if (excess := excess - sizes[name]) <= 0:
            break
    by_name[b"chronos-meta"] = _compact(meta).encode()
    by_name[b"chronos-meta-omitted"] = b"%d" % (len(sizes) - len(meta))
    return list(by_name.items())


def _webhook_id(target: Target, event: Delivery) -> bytes:
    """Return an id that all attempts share, and no other event has.

    Message ids can be reused. So can offsets, after a restore or in a recreated topic.
    """
    partition = target.ancestry.published_in(event.partition, event.offset)
    place = f"{target.topic}/{target.group}/{partition}/{event.offset}/{event.published_ms}/"
    return b"msg_" + blake2b(place.encode() + event.message_id, digest_size=16).hexdigest().encode()


def _meta_headers(raw: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the headers for an event's own."""
    meta = {name: header_value(value) for name, value in decode_meta(raw).items()}
    for name, value in meta.items():
        if name.lower() in _PASSED_ON and isinstance(value, str) and _PRINTABLE.fullmatch(value):
            yield name.lower().encode(), value.encode()
    # msgspec writes what the HTTP API does; `json` then escapes all but printable ASCII.
    plain = json.loads(msgspec.json.encode(meta))
    yield b"chronos-meta", _compact(plain).encode()


def _compact(value: object) -> str:
    return json.dumps(value, separators=(",", ":"))


def _content_type(payload: bytes) -> bytes:
    try:
        payload.decode()
    except UnicodeDecodeError:
        return b"application/octet-stream"
    try:
        _check_json(payload)
    except UNREADABLE:
        return b"text/plain; charset=utf-8"
    return b"application/json"
