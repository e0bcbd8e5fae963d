"""Serves the most frequent wait from memory: one for a job that has just fired, and succeeds at once.

Such a wait takes no step, and reads neither the log nor a view. Any other course of its job hands it
over to `leader_waits.py`.
"""

from collections.abc import Callable
from math import inf
from typing import Final, final, override

from chronosdb.node.fired.locating import recent_firing
from chronosdb.node.fired.outcomes import settled_state, status_of, with_status
from chronosdb.node.fired.stories import encode_event
from chronosdb.node.fired.watching import Waiter
from chronosdb.node.partition.partition import Found, Partition
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.firing import Firing
from chronosdb.node.partition.stored.records import Kind, SettleReason
from chronosdb.node.partition.views.event_state import EventState
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.wal import Record
from chronosdb.wire import messages as m

#: The largest event that a waiter keeps in memory.
_EVENT_BYTES: Final = 2048


@final
class ShortWait(Waiter):
    """A wait for a job's first attempt. `then` gets its story, or None if that must be read."""

    def __init__(
        self, leader: Partition, request: m.GetStory, firing: Firing, event: m.GetReply
    ) -> None:
        super().__init__(event.offset, request.group, inf)
        self.firing = firing
        self.then: Callable[[m.StoryReply | None], None]
        self._leader = leader
        #: Encoded while the job runs, so that the answer does not wait for that.
        self._event = event
        self._result = ""
        #: Whether nothing but an ack and a result has concerned the job.
        self._is_plain = True

    @classmethod
    def of(cls, leader: Partition, request: m.GetStory) -> ShortWait | None:
        """Return the wait for a request, if its job is recent and has no past."""
        offset = request.offset
        name = request.group
        if offset is None or name is None or (queue := leader.deliveries.queue(name)) is None:
            return None
        if (event := leader.events.cached.event(offset)) is None:
            return None
        batch = event.stored.batch
        is_named = batch.message_id(event.start) == request.message_id and leader.may_show(offset)
        if not is_named or batch.expires(event.start) is not None:
            return None
        if (firing := recent_firing(leader, offset)) is None:
            return None
        at = firing.position
        is_first = any(lease.attempt == 1 for *_, lease in queue.leases(at, at + 1))
        has_past = not is_first or at in leader.groups[name].stopping
        if has_past or at in leader.outcomes.withdrawn or not leader.deliveries.holds.may_send():
            return None
        found = Found(EventState.FIRED, offset, firing.due_ms)
        reply = encode_event(leader, found, event)
        return cls(leader, request, firing, reply) if len(reply.batch) <= _EVENT_BYTES else None

    @override
    def concern(self, part: Record | None) -> None:
        if part is not None and part.kind == Kind.SETTLE:
            body = records.read_settle(part)
            self._is_plain &= body.reason == SettleReason.ACKED
        elif part is not None and part.kind == Kind.FAILURE:
            note = records.read_failure(part)
            self._is_plain &= note.outcome == "succeeded" and note.group == self.group
            self._is_plain &= not self._result
            self._result = note.result
        else:
            self._is_plain = False

    @override
    def after_commit(self) -> None:
        leader = self._leader
        name = self.group
        assert name is not None
        assert self.firing is not None
        position, fired_ms, _ = self.firing
        group = leader.deliveries.opened_group(name) if self._is_plain else None
        if group is None or group.keeps_history or not leader.may_show(self.offset):
            self.then(None)
        elif (state := settled_state(leader, name, position, ())) is not None:
            if state != "acked" or (group.regulator is not None and group.regulator.paused):
                self.then(None)
                return
            result = self._result
            outcome = m.GroupOutcome(
                name, "acked", result_json=result or None, result_bytes=len(result.encode())
            )
            outcomes = [with_status(outcome, status_of(leader, name, position, state, ()))]
            when_ms = leader.times.to_clock(fired_ms)
            self.then(m.StoryReply(NO_REQUEST, self._event, position, when_ms, False, outcomes))
