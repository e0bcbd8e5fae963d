"""Host name lookups that outlive the attempt to connect that began them.

The system's resolver takes seconds to pass over a dead name server, which is longer than an attempt
may take. So each name has one lookup at a time, in a thread of its own, and its last answer is used
while that lookup is slow. Any thread and event loop may use these classes.

A name is *denied* while the resolver says that it does not exist. Its addresses may then belong to
somebody else. But glibc says the same in an outage, if another source follows `dns` in
nsswitch.conf. So a caller that can recognize its server may go on using them for a while.
"""

import ipaddress
import math
import os
from contextlib import suppress
from functools import lru_cache
from typing import Final

import anyio

from chronosdb.client.runtime.seams import UNKNOWN_NAME, monotonic_ms, resolve_host
from chronosdb.client.runtime.thread_safe_flag import ThreadSafeFlag
from chronosdb.client.runtime.threads import start_daemon

#: The last answer is used once a lookup has taken this long.
_PATIENCE_MS: Final = 250
#: For how long such a caller uses the last answer for a denied name.
DENIED_KEEP_S: Final = 3600.0
NAMES_MAX: Final = 1024
THREADS_MAX: Final = 256


class Lookup:
    """One lookup of a host's IP addresses."""

    def __init__(self, known: list[str], known_ms: int = 0, denied_ms: float = math.inf) -> None:
        #: The newest answer, which may be an earlier lookup's, and its time. Empty if there is none.
        self.known = known
        self.known_ms = known_ms
        #: Since when the name is denied.
        self.denied_ms = denied_ms
        self.is_done = False
        self._began_ms = monotonic_ms()
        #: The arguments of the OSError to raise if nothing is known.
        self._failure: tuple[object, ...] = ()
        self._waiters: set[ThreadSafeFlag] = set()

    @property
    def is_denied(self) -> bool:
        """Whether the resolver has denied the name since its last answer."""
        return self.denied_ms < math.inf

    async def addresses(self, *, fresh: bool = False, denied_keep_s: float = 0) -> list[str]:
        """Return the addresses, the preferred one first, or raise OSError.

        With `fresh`, wait for the resolver even if there is an earlier answer.
        """

        def usable() -> list[str]:
            return self.known if monotonic_ms() < self.denied_ms + 1000 * denied_keep_s else []

        if usable() and not fresh and not self.is_done:
            with anyio.move_on_after((self._began_ms + _PATIENCE_MS - monotonic_ms()) / 1000):
                await self._wait()
        if fresh or not usable():
            await self._wait()
        if known := usable():
            return known
        raise OSError(*self._failure)

    def run(self, host: str) -> None:
        """Ask the resolver, blocking the calling thread."""
        try:
            self.known = resolve_host(host)
        except Exception as error:  # noqa: BLE001 - raised in the waiting tasks
            if not isinstance(error, OSError):
                self.end(f"cannot connect to host {host!r}: {error}")
                return
            if error.errno in UNKNOWN_NAME:
                self.denied_ms = min(self.denied_ms, monotonic_ms())
            self.end(*error.args)
        else:
            self.known_ms = monotonic_ms()
            self.denied_ms = math.inf
            self.end()

    def end(self, *failure: object) -> None:
        """Wake the waiting tasks."""
        self._failure = failure
        self.is_done = True
        for waiter in self._waiters.copy():
            waiter.set()

    async def _wait(self) -> None:
        waiter = ThreadSafeFlag()
        self._waiters.add(waiter)
        try:
            if not self.is_done:
                await waiter.wait()
        finally:
            self._waiters.discard(waiter)


class _Name:
    """The cache entry of one host name."""

    def __init__(self, _host: str) -> None:
        self.latest = Lookup([])
        self.latest.end()


class Names:
    """Looks up host names. An answer stands in for a slow lookup for up to `keep_s` seconds."""

    def __init__(self, keep_s: float = math.inf) -> None:
        self._keep_ms = keep_s * 1000
        self._name = lru_cache(NAMES_MAX)(_Name)
        self._running: set[Lookup] = set()

    def look_up(self, host: str) -> Lookup:
        """Return the running lookup of `host`, or begin one."""
        with suppress(ValueError):
            ipaddress.ip_address(host)
            return unresolved(host)
        name = self._name(host)
        last = name.latest
        if not last.is_done:
            return last
        is_recent = monotonic_ms() - last.known_ms < self._keep_ms
        lookup = name.latest = Lookup(
            last.known if is_recent else [], last.known_ms, last.denied_ms
        )
        self._start(lookup, host)
        return lookup

    def clear(self) -> None:
        """Forget all answers and running lookups."""
        self._name.cache_clear()
        self._running.clear()

    def _start(self, lookup: Lookup, host: str) -> None:
        def run() -> None:
            lookup.run(host)
            self._running.discard(lookup)

        if len(self._running) >= THREADS_MAX:
            lookup.end(f"{THREADS_MAX} other lookups are unanswered; check the name servers")
            return
        self._running.add(lookup)
        try:
            start_daemon(run, "chronosdb-resolver")
        except RuntimeError as error:
            self._running.discard(lookup)
            lookup.end(f"cannot look up {host!r}: {error}")


def unresolved(host: str) -> Lookup:
    """Return a finished lookup whose answer is `host` itself."""
    lookup = Lookup([host])
    lookup.end()
    return lookup


#: The names of nodes. All of a process's clients share them, so a lookup also outlives a `connect`.
NODE_NAMES: Final = Names()

if hasattr(os, "register_at_fork"):  # A child has none of the threads.
    os.register_at_fork(after_in_child=NODE_NAMES.clear)
