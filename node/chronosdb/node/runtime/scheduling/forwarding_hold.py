"""Holds a topic's new HTTP requests while its forwarded ones queue for leaders that still answer.

They wait at a gate of their own, which can shed them. The router's queue would let all time out.
"""

from typing import Final, final

import trio

from chronosdb.node.runtime.scheduling.admission import Admission

#: The hold begins when more requests than this wait to be forwarded.
_QUEUE_MAX: Final = 64
#: It lasts only while answers arrive this often, because a silent leader must not hold up others.
_PROGRESS_S: Final = 1.0


@final
class ForwardingHold:
    """The router reports on its queue, and the HTTP entrance asks which topics are held."""

    def __init__(self, admission: Admission) -> None:
        self.gate = admission.gate("http_forwarded")
        #: The topics whose requests must pass `gate`.
        self.topics: set[str] = set()
        #: Whether `gate` admits nothing now.
        self.is_on = False
        self._timer = trio.CancelScope()

    def note_queued(self, topic: str, ahead: int) -> None:
        """Note that a request finds `ahead` others waiting to be forwarded."""
        if not (ahead or self.gate.waiting):
            self.topics.clear()
        if topic and ahead >= _QUEUE_MAX:
            self.topics.add(topic)
        if ahead == _QUEUE_MAX:
            self.extend(_PROGRESS_S)

    def note_answered(self, topic: str, waiting: int) -> None:
        """Note that a leader has answered, and that `waiting` requests are still to be forwarded."""
        if not (waiting or self.gate.waiting):
            self.topics.discard(topic)
        self.extend(_PROGRESS_S if waiting > _QUEUE_MAX else 0)

    def extend(self, seconds: float) -> None:
        """Let the hold last for this long from now."""
        if self.is_on:
            self._timer.deadline = trio.current_time() + seconds
        elif seconds:
            self.is_on = True
            self.gate.pause()
            self._timer = trio.move_on_at(trio.current_time() + seconds)
            trio.lowlevel.spawn_system_task(self._end_in_time)

    async def _end_in_time(self) -> None:
        with self._timer:
            await trio.sleep_forever()
        self.is_on = False
        self.gate.resume()
