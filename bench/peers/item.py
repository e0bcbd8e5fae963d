"""Events for the compared systems, with the number and due time embedded in the payload."""

import random
import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

from bench.load import PAYLOAD_BYTES, Load, payload, scatter

#: The payload header: event number and due time in ms.
HEAD: Final = struct.Struct(">Qq")


class Item(NamedTuple):
    """An event for a compared system. A `due_ms` of 0 means due immediately."""

    number: int
    due_ms: int
    payload: bytes


def item(number: int, due_ms: int) -> Item:
    """Build an item whose payload, including the header, has the standard size."""
    return Item(number, due_ms, HEAD.pack(number, due_ms) + payload(number)[HEAD.size :])


def batches(load: Load) -> Iterator[list[Item]]:
    """Generate the batches of a load lazily."""
    end = load.first + load.count
    for start in range(load.first, end, load.batch):
        numbers = range(start, min(start + load.batch, end))
        if load.due_ms is None:
            yield [item(scatter(number), 0) for number in numbers]
        else:
            yield [
                item(scatter(number), load.due_ms + int(random.random() * load.span_ms))
                for number in numbers
            ]


assert HEAD.size < PAYLOAD_BYTES, "a payload must hold its head"
