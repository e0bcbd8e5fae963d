"""Signal handlers that stop workers, on POSIX and on Windows."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

#: The signals with which a supervisor stops a process. On Windows it sends Ctrl-Break.
TERMINATION: Final = tuple(s for s in signal.Signals if s.name in {"SIGTERM", "SIGBREAK"})

#: Signal handlers belong to the process, so all of its workers share these.
_listeners: list[Callable[[], None]] = []
_replaced: dict[int, Any] = {}


@contextmanager
def on_signals(
    numbers: Iterable[int], listener: Callable[[], None], *, replace: bool = False
) -> Iterator[None]:
    """Call `listener` when one of the signals `numbers` arrives during the block.

    A signal that already has a handler is left alone, unless `replace` is true. The previous
    handlers are restored when the process's last such block ends.
    """
    _listeners.append(listener)
    try:
        with suppress(ValueError):  # Only the main thread can set handlers.
            for number in numbers:
                if replace or signal.getsignal(number) is signal.SIG_DFL:
                    _replaced[number] = signal.signal(number, _notify)
        yield
    finally:
        _listeners.remove(listener)
        if not _listeners:
            _restore()


def _notify(_number: int, _frame: object) -> None:
    for listener in _listeners.copy():
        listener()


def _restore() -> None:
    """Put the previous signal handlers back, except where the application has since set its own."""
    with suppress(ValueError):
        for number, previous in _replaced.items():
            if signal.getsignal(number) is _notify:
                signal.signal(number, previous)
        _replaced.clear()


# A forked child, as in a handler's process pool, must still die on SIGTERM.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_restore)
