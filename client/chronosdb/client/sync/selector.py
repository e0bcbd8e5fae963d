"""Work that other threads leave for the client's own event loop, without waiting for it.

A round trip to the loop's thread costs as much as dozens of buffered sends or acks, and so does
waking it. The loop therefore collects such work in its selector, at the start of each turn. A task
that a thread starts or wakes afterwards runs in a later turn, so each thread's calls keep their order.

No lock is taken, so that a signal handler can interrupt a thread anywhere.
"""

import selectors
from collections import deque
from collections.abc import Callable
from typing import Any, Final, TypeAlias, override

from chronosdb.client.runtime.threads import has_greenlets

#: While threads keep leaving work, the loop looks for it this often, and they need not wake it.
_POLL_S: Final = 0.001

#: The decisions of one kind, numbered from 0. The loop ends them with None. Threads and the loop
#: compete for the next number with `dict.setdefault`, which is atomic.
_Decisions: TypeAlias = dict[int, Any]


class SharedSelector(selectors.DefaultSelector):
    """An event loop's selector, which also does the work that threads have left.

    `wake` must make the loop begin a turn, and be safe in any thread.
    """

    def __init__(self, wake: Callable[[], None]) -> None:
        super().__init__()
        self._wake = wake
        self._deferred: deque[Callable[[], object]] = deque()
        #: The decisions made since the last turn, by the function that applies them. None in a turn.
        self._decided: dict[Callable[[Any], None], _Decisions] | None = None
        self._is_polling = False
        self._needs_wake = False

    # ---- in any thread -----------------------------------------------------------------------

    def defer(self, callback: Callable[[], object]) -> None:
        """Have the loop call `callback` soon. It must not raise."""
        self._deferred.append(callback)
        self._notify()

    def decide[T](
        self, choose: Callable[[T | None], T | None], apply: Callable[[T], None]
    ) -> T | None:
        """Make a decision from the loop's state, which the loop applies before it does anything else.

        `choose` gets the previous decision that `apply` has yet to get, if any. Its result counts
        only if the loop stayed between two turns, and no other thread decided first. So it must change
        nothing, and tolerate a state that changes. Return the decision, or None if there is none.
        """
        if (decided := self._decided) is None:
            return None
        decisions = decided.setdefault(apply, {})
        number = len(decisions)
        if self._decided is not decided:  # The loop may have ended these decisions, or missed them.
            return None
        decision = choose(decisions.get(number - 1))
        if decision is None or decisions.setdefault(number, decision) is not decision:
            return None
        self._notify()
        return decision

    def _notify(self) -> None:
        if self._needs_wake:
            self._needs_wake = False
            self._wake()

    # ---- on the event loop -------------------------------------------------------------------

    @override
    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout is None or timeout > _POLL_S:
            self._needs_wake = not self._is_polling
            timeout = _POLL_S if self._is_polling else timeout
            self._is_polling = False
        decided = self._decided = {}
        ready = super().select(0 if self._deferred else timeout)
        self._decided = None
        self._needs_wake = False
        if decided or self._deferred:
            self._is_polling = True
            self._catch_up(decided.copy())
        return ready

    def _catch_up(self, decided: dict[Callable[[Any], None], _Decisions]) -> None:
        # End all decisions first, because applying one changes the state that others are made from.
        made = [(apply, one) for apply, decisions in decided.items() for one in _ended(decisions)]
        for apply, decision in made:
            apply(decision)
        for _ in range(len(self._deferred)):
            self._deferred.popleft()()


def can_share_selector() -> bool:
    """Tell whether a loop may use `SharedSelector`.

    eventlet can replace the default selector after this module was imported. The original one
    would then block all of its green threads.
    """
    return SharedSelector.__base__ is selectors.DefaultSelector and not has_greenlets()


def _ended(decisions: _Decisions) -> list[Any]:
    """Let no thread add a further decision, and return those that were made."""
    while decisions.setdefault(len(decisions), None) is not None:
        pass
    return [*decisions.values()][:-1]
