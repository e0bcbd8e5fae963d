"""The pipe from a supervisor to a worker, which carries its orders and its findings.

Each message is a line of JSON. A worker skips those that it cannot decode.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from enum import Enum
from typing import Final, TypeAlias

import msgspec
import trio

from chronosdb.wire.messages import Problem


class Order(Enum):
    """A step in the life cycle of the whole machine."""

    #: Clients can reach the machine from now on.
    REACHABLE = "reachable"
    #: Begin to stop, report `DRAINED`, and keep the partitions open until SIGTERM.
    DRAIN = "drain"


class Exited(msgspec.Struct, frozen=True):
    """The supervisor has seen another of its workers exit."""

    worker: str


#: A list replaces the problems that the worker reports for its supervisor.
Message: TypeAlias = Order | Exited | list[Problem]
_DECODER: Final = msgspec.json.Decoder[Message](Message)


class OrderSender:
    """The supervisor's end of a new pipe to a worker, which inherits `far_end`."""

    def __init__(self) -> None:
        reading, writing = os.pipe()
        os.set_blocking(writing, False)
        self._near = os.fdopen(writing, "wb", buffering=0)
        self.far_end = os.fdopen(reading, "rb", buffering=0)

    def send(self, message: Message) -> None:
        """Send a message without waiting. A worker that has ended or hangs misses it."""
        if not self._near.closed:
            self._near.write(b"\n" + msgspec.json.encode(message) + b"\n")

    def close(self) -> None:
        """Close both ends."""
        self._near.close()
        self.far_end.close()


async def receive_orders(descriptor: int, take: Callable[[Message], None]) -> None:
    """Pass the messages of an `OrderSender` to `take`, until the pipe closes."""
    rest = b""
    async with trio.lowlevel.FdStream(descriptor) as stream:
        async for chunk in stream:
            *lines, rest = (rest + chunk).split(b"\n")
            for line in lines:
                with suppress(msgspec.MsgspecError):  # It is empty, or was cut short.
                    take(_DECODER.decode(line))
