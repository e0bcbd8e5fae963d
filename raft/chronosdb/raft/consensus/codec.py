"""A msgpack replacement for PySyncObj's use of `pickle`.

PySyncObj stores a command as `(method id, args)`; the only method is 0, with one bytes argument.
Decoding never raises, because that would stop every replica at the same entry. Malformed data
becomes an empty command, which the state machine rejects as unsupported.
"""

from typing import TypeAlias

import msgpack

from chronosdb.raft.unpacking import unpack

_Call: TypeAlias = tuple[int, tuple[bytes]]
_UNREADABLE: _Call = (0, (b"",))


def dumps(call: _Call) -> bytes:
    """Encode a call of the replicated method."""
    blob: bytes = msgpack.packb(call)
    return blob


def loads(data: bytes) -> _Call:
    """Decode a replicated method call; return an empty command if the data is malformed."""
    try:
        match unpack(data):
            case [0, [bytes(blob)]]:
                return (0, (blob,))
    except ValueError:  # the base class of msgpack's errors
        pass
    return _UNREADABLE
