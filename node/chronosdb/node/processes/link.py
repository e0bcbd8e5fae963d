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
    #: The descriptor of the supervisor's pipe; see `orders.py`. A supervisor of 0.6.0 passes none,
    #: and restarts workers with the new files once those are installed.
    findings: int = -1
    #: Whether that pipe carries orders too. Up to 0.11.0 it does not.
    gives_orders: bool = False


LINK_DECODER: Final = msgspec.json.Decoder(SupervisorLink)
