"""Fewer heartbeats for learners.

PySyncObj sends every peer a heartbeat in each period, and each of them answers. Most nodes of a
large cluster are learners, so that is most of an idle leader's work. A learner starts no elections.
It needs heartbeats only to notice that it has lost its leader, which can take longer.
"""

from chronosdb.raft.consensus.transport import Message


class LearnerHeartbeats:
    """Remembers the last message to each peer, to tell which heartbeats a learner can do without."""

    def __init__(self, interval_s: float) -> None:
        """A learner still gets a heartbeat in the first period after each `interval_s`."""
        self._interval_s = interval_s
        #: For each peer, its last message if that was a heartbeat, and when it was sent.
        self._heartbeats: dict[str, tuple[Message, float]] = {}

    def is_redundant(self, peer: str, message: Message, now_s: float) -> bool:
        """Tell whether `message` is a heartbeat that repeats the one just sent to `peer`."""
        last = self._heartbeats.get(peer)
        return last is not None and last[0] == message and now_s - last[1] < self._interval_s

    def note_sent(self, peer: str, message: Message, now_s: float) -> None:
        """Record a message that was queued for `peer`."""
        if message["type"] == "append_entries" and message.get("entries") == []:
            self._heartbeats[peer] = message, now_s
        else:
            self.forget(peer)

    def forget(self, peer: str) -> None:
        """Let the next heartbeat through, because `peer` may have missed the last one."""
        self._heartbeats.pop(peer, None)
