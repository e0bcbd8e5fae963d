"""Receipts, the texts by which HTTP clients name their leases.

A receipt holds the partition and the fields of a `Lease`, followed by a checksum, in URL-safe base64.
The checksum also covers the group's name, so a damaged or misdirected receipt acks nothing.
"""

import re
import struct
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections import defaultdict
from itertools import filterfalse
from typing import Final, TypeAlias
from zlib import crc32

from chronosdb.node.api.operations.stateless import Lease
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.messages import Deliver
from chronosdb.wire.text import quoted

_FIELDS: Final = struct.Struct("<HqHq")
#: Its size is a multiple of three, so one call converts many receipts to or from base64.
_RECEIPT: Final = struct.Struct(f">{_FIELDS.size}sI")
_TEXT: Final = re.compile(r"[A-Za-z0-9_-]{32}")

#: Receipts by partition and lease.
Decoded: TypeAlias = dict[int, dict[Lease, str]]


def encode_receipts(topic: str, group: str, frame: Deliver) -> list[str]:
    """Return a receipt for each event of a frame."""
    name = f"{topic}/{group}".encode()
    packed = []
    for position, attempt in zip(frame.positions.cast("q"), frame.attempts.cast("H"), strict=True):
        fields = _FIELDS.pack(frame.partition, position, attempt, frame.since_ms)
        packed.append(_RECEIPT.pack(fields, crc32(fields + name)))
    return _TEXT.findall(urlsafe_b64encode(b"".join(packed)).decode())


def decode_receipts(topic: str, group: str, receipts: list[str]) -> Decoded:
    """Return the leases that receipts stand for, or raise InvalidArgument."""
    if malformed := list(filterfalse(_TEXT.fullmatch, receipts)):
        raise _not_a_receipt(topic, group, malformed[0])
    name = f"{topic}/{group}".encode()
    unpacked = _RECEIPT.iter_unpack(urlsafe_b64decode("".join(receipts)))
    leases: Decoded = defaultdict(dict)
    for receipt, (fields, checksum) in zip(receipts, unpacked, strict=True):
        if checksum != crc32(fields + name):
            raise _not_a_receipt(topic, group, receipt)
        partition, position, attempt, generation = _FIELDS.unpack(fields)
        leases[partition][Lease(position, attempt, generation)] = receipt
    return leases


def _not_a_receipt(topic: str, group: str, text: str) -> InvalidArgument:
    return InvalidArgument(f"{quoted(text)} is not a receipt of group {group!r} of {topic!r}")
