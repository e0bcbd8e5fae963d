"""Signal handlers that stop workers, on POSIX and on Windows."""

import os
import signal
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

#: The signals with which a supervisor stops a process. On Windows it sends Ctrl-Break.
TERMINATION: Final = tuple(s for s in signal.Signals if s.name in {"SIGTERM", "SIGBREAK"})

#: Signal handlers belong to the process, so all of its workers share these. Both are by signal.
_listeners: defaultdict[int, list[Callable[[], None]]] = defaultdict(list)
_replaced: dict[int, Any] = {}


@contextmanager
def on_signals(
    numbers: Iterable[int], listener: Callable[[], None], *, replace: bool = False
) -> Iterator[None]:
    """Call `listener` when one of the signals `numbers` arrives during the block.

    A signal that already has a handler is left alone, unless `replace` is true. Its previous
    handler is restored when the process's last such block for it ends, and in a forked child.
    """
    numbers = tuple(numbers)
    for number in numbers:
        _listeners[number].append(listener)
    try:
        with suppress(ValueError):  # Only the main thread can set handlers.
            for number in numbers:
                previous = signal.getsignal(number)
                if previous is signal.SIG_DFL or (replace and previous is not _notify):
                    _replaced[number] = signal.signal(number, _notify)
        yield
    finally:
        for number in numbers:
            _listeners[number].remove(listener)
        _restore([number for number in _replaced if not _listeners[number]])


def _notify(number: int, _frame: object) -> None:
    for listener in _listeners[number].copy():
        listener()


def _restore(numbers: list[int]) -> None:
    """Put the previous handlers back, except where the application has since set its own."""
    with suppress(ValueError):
        for number in numbers:
            if signal.getsignal(number) is _notify:
                signal.signal(number, _replaced[number])
            del _replaced[number]


# A forked child, as in a handler's process pool, must still die on SIGTERM.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=lambda: _restore(list(_replaced)))
