"""The table that decides what becomes of a call's event (I37)."""

from enum import IntEnum
from typing import Final, Literal, TypeAlias

#: Why the worker has cancelled a call. The first cause counts.
Cause: TypeAlias = Literal["timeout", "stop", "shutdown"] | None


class Ending(IntEnum):
    """How a call has ended. If several apply, as to a handler and its middleware, the last counts."""

    RETURNED = 0
    #: It caught its cancellation, and returned at once or after an unshielded wait.
    CAUGHT = 1
    WAITED = 2
    #: It raised an exception of its own, or its cancellation.
    RAISED = 3
    CANCELLED = 4
    #: It used up its time to clean up.
    CUT_SHORT = 5


RETURNED, CAUGHT, WAITED, RAISED, CANCELLED, CUT_SHORT = Ending
UNFINISHED: Final = WAITED, CANCELLED, CUT_SHORT
#: By cause and ending. The node settles a stopped event at its release or nack.
ACTIONS: Final[dict[Cause, tuple[Literal["ack", "nack", "release"], ...]]] = {
    None: ("ack", "ack", "ack", "nack", "nack", "nack"),
    "timeout": ("ack", "ack", "nack", "nack", "nack", "nack"),
    "stop": ("release", "release", "release", "nack", "release", "release"),
    "shutdown": ("ack", "ack", "release", "release", "release", "release"),
}
