"""The client's use of threads, with and without gevent's monkey patching."""

import asyncio
import sys
import threading
from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager, closing, suppress
from functools import partial
from queue import SimpleQueue
from selectors import BaseSelector
from typing import Any, Final, cast

from anyio.lowlevel import current_token

#: Waits are cut into intervals. Windows handles Ctrl-C only between them, and gevent reports a
#: wait without a timeout as a deadlock.
_WAIT_S: Final = 0.5


def _gevent() -> Any:
    """Return the gevent package if it has replaced threads with greenlets, or else None."""
    monkey = sys.modules.get("gevent.monkey")
    return sys.modules["gevent"] if monkey and monkey.is_module_patched("threading") else None


def has_greenlets() -> bool:
    """Return whether gevent has replaced threads with greenlets."""
    return _gevent() is not None


def has_cooperative_threads() -> bool:
    """Return whether other threads run only while this one waits, as under gevent or eventlet."""
    is_patched = getattr(sys.modules.get("eventlet.patcher"), "is_monkey_patched", None)
    return has_greenlets() or bool(is_patched and is_patched("thread"))


def start_daemon(
    function: Callable[[], None], name: str, *, on_end: Callable[[], None] = lambda: None
) -> None:
    """Run `function` in an operating system thread that does not delay interpreter exit.

    `on_end` is the thread's last action, so wait for it before exiting. The interpreter can crash
    if it exits while the thread still switches greenlets.
    """
    gevent = _gevent()

    def run() -> None:
        try:
            function()
        finally:
            if gevent:
                gevent.get_hub().destroy(destroy_loop=True)  # Closes the hub's file descriptors.
            on_end()

    if gevent:
        gevent.get_hub()  # Two threads that create the first hub at once deadlock on an import.
        # Use a real thread. An event loop in a greenlet would count as running in every other
        # greenlet too.
        gevent.monkey.get_original("_thread", "start_new_thread")(run, ())
    else:
        threading.Thread(target=run, name=name, daemon=True).start()


def thread_id() -> int:
    """Return the calling thread's key in `sys._current_frames()`."""
    return threading.get_ident()


def new_lock() -> AbstractContextManager[object]:
    """Return a lock for threads, or for greenlets under gevent."""
    return threading.Lock()


def new_queue() -> SimpleQueue[Any]:
    """Return a queue between operating system threads, also under gevent."""
    gevent = _gevent()
    kind = gevent.monkey.get_original("queue", "SimpleQueue") if gevent else SimpleQueue
    return kind()


def forget_async_library() -> None:
    """Clear sniffio's note of the running async library in the current context.

    A context that was copied from an async task has that note, which would keep code in another
    thread from starting an event loop of its own.
    """
    if sniffio := sys.modules.get("sniffio"):
        sniffio.current_async_library_cvar.set(None)


def _call_as_asyncio(callback: Callable[[], object]) -> None:
    """Run an event loop's callback that uses anyio. sniffio recognizes asyncio only inside a task."""
    if sniffio := sys.modules.get("sniffio"):
        sniffio.current_async_library_cvar.set("asyncio")
    callback()


def run_event_loop(main: Coroutine[Any, Any, None], selector: BaseSelector | None = None) -> None:
    """Run `main` on a private asyncio loop, in a thread that serves no other purpose."""
    if sniffio := sys.modules.get("sniffio"):
        # Tasks inherit their callers' context variables, which may name another async library.
        sniffio.thread_local.name = "asyncio"
    with closing(asyncio.SelectorEventLoop(selector)) as loop:
        try:
            loop.run_until_complete(main)
        finally:
            loop.run_until_complete(loop.shutdown_asyncgens())


def loop_scheduler() -> Callable[[Callable[[], object]], None]:
    """Return a function that schedules a callback on the running event loop.

    The function is safe in any thread and in signal handlers. It does nothing once the loop ends.
    """
    loop: Any = current_token().native_token
    native = getattr(loop, "call_soon_threadsafe", None) or loop.run_sync_soon

    def schedule(callback: Callable[[], object]) -> None:
        with suppress(RuntimeError):
            native(callback)

    return schedule


def anyio_scheduler() -> Callable[[Callable[[], object]], None]:
    """Return a `loop_scheduler` for callbacks that use anyio."""
    schedule = loop_scheduler()
    if isinstance(current_token().native_token, asyncio.AbstractEventLoop):
        return lambda callback: schedule(partial(_call_as_asyncio, callback))
    return schedule


def loop_clock() -> Callable[[], float]:
    """Return a function that reads the running event loop's clock. It is safe in any thread."""
    loop: Any = current_token().native_token
    if hasattr(loop, "time"):
        return cast("Callable[[], float]", loop.time)
    return cast("Callable[[], float]", sys.modules["trio"].lowlevel.current_clock().current_time)


class Promise[T]:
    """A result that one thread provides and other threads wait for. The first outcome counts."""

    __slots__ = ("_value", "_waiters", "done", "error")

    def __init__(self) -> None:
        self.done = False
        self.error: BaseException | None = None
        self._value: T
        self._waiters: list[Callable[[], object]] = []

    def resolve(self, value: T) -> None:
        """Make `wait` return `value`."""
        if not self.done:
            self._value = value
            self._wake()

    def fail(self, error: BaseException) -> None:
        """Make `wait` raise `error`."""
        if not self.done:
            self.error = error
            self._wake()

    def wait(self) -> T:
        """Block the calling thread or greenlet, and return the value or raise the error."""
        lock = threading.Lock()
        lock.acquire()
        if gevent := _gevent():
            loop = gevent.get_hub().loop
            self._waiters.append(partial(loop.run_callback_threadsafe, lock.release))
        else:
            self._waiters.append(lock.release)
        while not self.done:
            lock.acquire(timeout=_WAIT_S)
        if self.error is not None:
            raise self.error
        return self._value

    def _wake(self) -> None:
        self.done = True
        for wake in self._waiters:
            wake()
