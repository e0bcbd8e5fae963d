"""The protocol messages, one frozen struct each.

A message is a msgpack array `[tag, field, …]` in field order. Decoding is typed, so a malicious
frame cannot create other objects. Arrays of numbers (columns) are packed little-endian into `bin`
values. A request carries a client-chosen number, `request`, which exactly one response repeats.

A message is declared once, as a class in one of this package's modules. The unions, tables and
exports here are derived from those classes.
"""

# ruff: noqa: F403, F405

import operator
from functools import reduce
from typing import TYPE_CHECKING, Final, TypeAlias

import msgspec

from chronosdb.wire.messages.accounts import *
from chronosdb.wire.messages.backup import *
from chronosdb.wire.messages.base import *
from chronosdb.wire.messages.cluster import *
from chronosdb.wire.messages.connection import *
from chronosdb.wire.messages.consuming import *
from chronosdb.wire.messages.dead_letters import *
from chronosdb.wire.messages.erasure import *
from chronosdb.wire.messages.events import *
from chronosdb.wire.messages.former import *
from chronosdb.wire.messages.groups import *
from chronosdb.wire.messages.pending import *
from chronosdb.wire.messages.replay import *
from chronosdb.wire.messages.reports import *
from chronosdb.wire.messages.schedules import *
from chronosdb.wire.messages.selecting import *
from chronosdb.wire.messages.stats import *
from chronosdb.wire.messages.stories import *
from chronosdb.wire.messages.timeline import *
from chronosdb.wire.messages.topics import *
from chronosdb.wire.messages.transactions import *
from chronosdb.wire.messages.upgrade import *
from chronosdb.wire.messages.webhooks import *

_STRUCTS: Final = {
    name: one
    for name, one in globals().items()
    if isinstance(one, type) and one.__module__.startswith(f"{__name__}.")
}
_KINDS: Final = [
    one for one in _STRUCTS.values() if issubclass(one, Message) and one.__struct_config__.tag
]

if TYPE_CHECKING:
    ClientMessage: TypeAlias = Message
    ServerMessage: TypeAlias = Message
else:
    ClientMessage = reduce(operator.or_, (kind for kind in _KINDS if kind.sender != "node"))
    ServerMessage = reduce(operator.or_, (kind for kind in _KINDS if kind.sender != "client"))
    __all__ = [  # noqa: PLE0604
        *_STRUCTS,
        "Count",
        "Credits",
        "Key",
        "Millis",
        "Name",
        "PartitionId",
        "Reason",
        "ReleaseCause",
        "RequestId",
        "SubscriptionId",
        "ClientMessage",
        "ServerMessage",
        "LARGE_TAGS",
        "REDRIVE_GROUP",
        "decode_from_client",
        "decode_from_server",
        "encode",
    ]

#: The tags of the messages that may exceed MAX_CONTROL_FRAME_BYTES.
LARGE_TAGS: Final = frozenset(kind.__struct_config__.tag for kind in _KINDS if kind.large)

encode = msgspec.msgpack.Encoder().encode
decode_from_server = msgspec.msgpack.Decoder(ServerMessage).decode

if TYPE_CHECKING:
    decode_from_client = msgspec.msgpack.Decoder(ClientMessage).decode
else:

    def __getattr__(name: str) -> object:
        """Build the decoder of requests on first use. That is slow, and a client never needs it."""
        if name != "decode_from_client":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        decode = globals()[name] = msgspec.msgpack.Decoder(ClientMessage).decode
        return decode
