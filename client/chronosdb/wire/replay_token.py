"""Replay resume tokens: a msgpack-encoded `Token`, opaque to applications."""

from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.limits import MAX_PARTITIONS_PER_TOPIC
from chronosdb.wire.messages.base import Key, Millis, Name, PartitionId
from chronosdb.wire.messages.replay import ReplayBy, ReplayPlace
from chronosdb.wire.unreadable import UNREADABLE

#: Tokens of any other version are rejected.
TOKEN_VERSION: Final = 1


class Token(Struct, frozen=True, array_like=True):
    """The arguments of a replay and its progress in each partition."""

    version: int
    topic: Name
    by: ReplayBy
    start: Millis | None
    end: Millis | None
    key: Key | None
    partition: PartitionId | None
    #: Partitions that have not started are omitted.
    places: Annotated[dict[PartitionId, ReplayPlace], Meta(max_length=MAX_PARTITIONS_PER_TOPIC)]


encode_token = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Token).decode


def decode_token(raw: bytes) -> Token:
    """Decode a replay token.

    Raises:
        InvalidArgument: the token is malformed or has another version.
    """
    try:
        token = _decode(raw)
    except (*UNREADABLE, TypeError) as error:
        raise InvalidArgument(f"invalid replay token: {error}") from None
    if token.version != TOKEN_VERSION:
        raise InvalidArgument(
            f"the replay token has version {token.version}, but this client reads version "
            f"{TOKEN_VERSION}; restart the replay with the start= argument instead of the token"
        )
    return token
