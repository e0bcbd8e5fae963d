"""What a supervisor tells a worker at its start, in an environment variable."""

from typing import Final

import msgspec

LINK_VARIABLE: Final = "CHRONOSDB_SUPERVISOR"


class SupervisorLink(msgspec.Struct, frozen=True):
    """How a worker and its supervisor share the machine's HTTP port and status."""

    #: Signs the HTTP requests between the processes.
    secret: str = ""
    #: The machine's HTTP address, as configured. Empty if HTTP is off.
    public: str = ""
    #: The supervisor's own loopback HTTP address.
    private: str = ""
    #: The descriptor through which the worker receives connections to `public`.
    channel: int = -1
    #: The descriptor of the supervisor's pipe; see `orders.py`.
    findings: int = -1


LINK_DECODER: Final = msgspec.json.Decoder(SupervisorLink)
