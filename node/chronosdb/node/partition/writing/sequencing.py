"""Refuses the publishes that were sent behind a refused one, so that none overtakes it (I6)."""

from collections import OrderedDict
from dataclasses import dataclass
from typing import Final

from chronosdb.wire import messages as m
from chronosdb.wire.errors import Overloaded
from chronosdb.wire.limits import MAX_PARTITIONS_PER_TOPIC
from chronosdb.wire.messages.events import OUT_OF_ORDER

#: A stream that has been forgotten only costs its client a retry.
_STREAMS_MAX: Final = 2 * MAX_PARTITIONS_PER_TOPIC


@dataclass(slots=True)
class StreamPlace:
    """A publish's place in its stream."""

    sequence: int
    earlier: StreamPlace | None
    #: Until the publish is answered, its write group can be decided again, with another result.
    is_accepted: bool = False
    has_failed: bool = False

    def check(self) -> None:
        """Begin to decide the publish. Raise Overloaded unless the earlier one is accepted."""
        self.is_accepted = False
        if self.earlier is not None and (self.earlier.has_failed or not self.earlier.is_accepted):
            raise _out_of_order()

    def end(self, *, has_failed: bool) -> None:
        """Note that the publish has been answered."""
        self.has_failed = has_failed
        self.earlier = None


class PublishStreams:
    """The last publish in each of a connection's streams."""

    def __init__(self) -> None:
        self._last = OrderedDict[tuple[int, int], StreamPlace]()

    def admit(self, request: m.PublishInOrder) -> StreamPlace:
        """Return a request's place. Raise Overloaded if it follows a failed or unknown one."""
        key = request.stream, request.partition
        earlier = self._last.pop(key, None)
        if not request.follows:
            earlier = None
        elif earlier is None or earlier.has_failed or earlier.sequence != request.sequence - 1:
            raise _out_of_order()
        place = self._last[key] = StreamPlace(request.sequence, earlier)
        if len(self._last) > _STREAMS_MAX:
            self._last.popitem(last=False)
        return place


def _out_of_order() -> Overloaded:
    return Overloaded(
        "this batch follows one that may not have been stored; send them again in order",
        details={OUT_OF_ORDER: True},
    )
