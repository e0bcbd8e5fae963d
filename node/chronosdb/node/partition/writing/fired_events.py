"""What a write needs to know and report about the fired events that have its ids."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from math import inf


@dataclass(slots=True)
class FiredEvents:
    """Passes between a write and `fired/superseding.py`, which can ask the consumers.

    A keep may rely on an event that was unstarted at any moment after its call. The event's handler
    then starts after the call, even if that is before the write.
    """

    #: The offsets of events that were seen to be unstarted after the call.
    unstarted: Collection[int] = ()
    #: The events from this offset on were stored after the call.
    stored_from: float = inf
    #: The offsets of events whose jobs were seen to have ended without success.
    unsuccessful: Collection[int] = ()
    #: By id: the typed tasks' jobs that keep their ids, although the dedup window may have passed.
    holders: dict[bytes, int] = field(default_factory=dict)
    #: Set by the write: the fired events that were pending when their replacements were called.
    overtaken: Collection[int] = ()
    #: Set by the write: the offset of each replacement that supersedes fired events, by id and key.
    superseding: Mapping[tuple[bytes, bytes | None], int] = field(default_factory=dict)
    #: Set by the write if an earlier request has stored some or all of it.
    is_repeat: bool = False

    def was_unstarted(self, offset: int) -> bool:
        """Tell whether no handler had started an event when the call was made."""
        return offset >= self.stored_from or offset in self.unstarted
