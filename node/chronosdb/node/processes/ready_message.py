"""The line that a worker sends to its supervisor once it is serving, and the bytes around it."""

from typing import Final

import msgspec

#: An empty line, so that the ready message still decodes if both arrive together.
HEARTBEAT: Final = b"\n"
HEARTBEAT_S: Final = 1.0
#: The answer to `Order.DRAIN`, once the worker has finished its requests.
DRAINED: Final = b"."
#: Before the line: the worker cannot reach a majority of the voters, or it can again.
NO_MAJORITY: Final = b"-"
MAJORITY: Final = b"+"


class ReadyMessage(msgspec.Struct, frozen=True):
    """A worker's bound addresses."""

    #: The client address.
    address: str
    #: The health and metrics address; None if HTTP is off.
    http: str | None


READY_DECODER: Final = msgspec.json.Decoder(ReadyMessage)
