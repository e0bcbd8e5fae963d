"""The responses of one Kafka connection, which leave in the order of their requests."""

from collections import deque
from collections.abc import Callable
from math import inf
from typing import Protocol

from chronosdb.node.api.base_session import Work
from chronosdb.node.frontends.kafka.schema import Response
from chronosdb.node.runtime.resources.budget import Budget, Share
from chronosdb.wire.errors import ChronosError


class Owner(Protocol):
    """What the responses need of their connection."""

    def send(self, frame: bytes) -> None:
        """Write the next response. It is empty if its request gets none."""

    def abort(self, error: ChronosError | None = None) -> None:
        """Close the connection at once."""

    def spawn(self, work: Work) -> None:
        """Run a task that ends with the connection."""

    def check_times_at(self, deadline_s: float) -> None:
        """Call `Responses.expire` at this time at the latest."""


class Slot:
    """A request's place in the order. Once the connection has closed, its methods do nothing."""

    __slots__ = ("_encode", "_responses", "deadline_s", "frame", "on_timeout", "request_bytes")

    def __init__(
        self, responses: Responses, request_bytes: int, encode: Callable[[Response], bytes]
    ) -> None:
        self._responses = responses
        self._encode = encode
        self.request_bytes = request_bytes
        self.frame: bytes | None = None
        self.deadline_s = inf
        self.on_timeout: Callable[[], None] | None = None

    def send(self, response: Response | None) -> None:
        """Finish the request. None sends no response."""
        self.on_timeout = None
        self.frame = b"" if response is None else self._encode(response)
        self._responses.release()

    def abort(self, error: ChronosError) -> None:
        """Close the connection, because no response can report an error."""
        self.on_timeout = None
        if (owner := self._responses.owner) is not None:
            owner.abort(error)

    def spawn(self, work: Work) -> None:
        """Run a slow part of the request in a task."""
        if (owner := self._responses.owner) is not None:
            owner.spawn(work)

    def expire_at(self, deadline_s: float, on_timeout: Callable[[], None]) -> None:
        """Call `on_timeout`, which must finish the request, if it is still open at a deadline."""
        if (owner := self._responses.owner) is not None:
            self.deadline_s = deadline_s
            self.on_timeout = on_timeout
            owner.check_times_at(deadline_s)


class Responses:
    """The requests that await a response, and the memory that they take of the node's budgets."""

    def __init__(self, owner: Owner, input_budget: Budget, output_budget: Budget) -> None:
        #: None once the connection has closed.
        self.owner: Owner | None = owner
        self.slots = deque[Slot]()
        #: Invariant: the sum for all `slots`, with which the input budget is charged.
        self.request_bytes = 0
        self._input = input_budget
        #: The responses that wait for an earlier one.
        self._early = Share(output_budget, owner.abort)

    def reserve(self, request_bytes: int, encode: Callable[[Response], bytes]) -> Slot:
        """Take the next place."""
        slot = Slot(self, request_bytes, encode)
        if self.owner is not None:
            self.slots.append(slot)
            self.request_bytes += request_bytes
            self._input.used += request_bytes
        return slot

    def add(self, request_bytes: int, frame: bytes) -> None:
        """Take the next place for a response that is ready."""
        self.reserve(request_bytes, lambda _: frame).send({})

    def release(self) -> None:
        """Send the responses that no longer wait for an earlier one."""
        slots = self.slots
        while slots and (frame := slots[0].frame) is not None:
            assert self.owner is not None
            nbytes = slots.popleft().request_bytes
            self.request_bytes -= nbytes
            self._input.used -= nbytes
            self.owner.send(frame)
        if slots or self._early.nbytes:
            self._early.resize(sum(len(slot.frame or b"") for slot in slots))

    def expire(self, now_s: float) -> float:
        """Finish the requests whose time is up, and return the next deadline."""
        for slot in list(self.slots):
            if slot.on_timeout is not None and slot.deadline_s <= now_s:
                slot.on_timeout()
        return min((slot.deadline_s for slot in self.slots if slot.on_timeout), default=inf)

    def close(self) -> None:
        """Give up the open requests, and release their memory."""
        self.owner = None
        self._early.close()
        self._input.used -= self.request_bytes
        self.request_bytes = 0
        while self.slots:
            self.slots.pop().on_timeout = None  # It refers to its slot.
