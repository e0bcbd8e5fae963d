"""Decodes msgpack with memory in proportion to the input."""

from typing import Any

import msgpack


def unpack(data: bytes) -> Any:
    """Decode one value, as `msgpack.unpackb` does.

    msgpack allocates an array at the length that its header claims, and nested headers can each
    claim the whole input. Skipping over the value first proves the lengths, and builds nothing.

    Raises:
        ValueError: the data is malformed or incomplete.
    """
    unpacker = msgpack.Unpacker(max_buffer_size=len(data) or 1)
    unpacker.feed(data)
    try:
        unpacker.skip()
    except msgpack.OutOfData:
        raise ValueError("the msgpack data is incomplete") from None
    return msgpack.unpackb(data)
