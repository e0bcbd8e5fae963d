"""A digest of all clock readings and I/O in a run, in order.

Runs with equal digests read the same times, sent the same bytes and made the same disk calls. A
readable log is produced only on request.
"""

from collections import Counter
from collections.abc import Callable
from hashlib import blake2b
from typing import Final, final

#: A normal run has tens of thousands of events. Reaching this limit indicates a livelock.
_EVENTS_MAX: Final = 1_000_000


class EndlessRun(BaseException):
    """The run is livelocked. This is a BaseException so that simulated code cannot catch it."""


@final
class Trace:
    """The running digest of a simulation. `tell`, if given, receives a readable log."""

    def __init__(
        self, now_s: Callable[[], float], tell: Callable[[str], None] | None = None
    ) -> None:
        self._now_s = now_s
        self._tell = tell
        self._hash = blake2b(digest_size=16)
        #: How often each kind of fault was injected.
        self.faults: Counter[str] = Counter()
        #: The number of events in the digest.
        self.events = 0

    def note(self, what: str, *details: object) -> None:
        """Add an event and the current virtual time to the digest."""
        self.events += 1
        if self.events > _EVENTS_MAX:
            raise EndlessRun
        update = self._hash.update
        update(f"\n{self._now_s():.9f} {what}".encode())
        for detail in details:
            update(detail if isinstance(detail, bytes | memoryview) else f" {detail}".encode())

    def fault(self, kind: str, *details: object) -> None:
        """Count, hash and log an injected fault."""
        self.faults[kind] += 1
        self.note(kind, *details)
        self.say(kind, *details)

    def say(self, *words: object) -> None:
        """Write a line to the readable log, without affecting the digest."""
        if self._tell is not None:
            self._tell(f"{self._now_s():10.4f}  {' '.join(map(str, words))}")

    def close(self, history: bytes) -> None:
        """Add the final history to the digest."""
        self._hash.update(history)

    def digest(self) -> str:
        return self._hash.hexdigest()
