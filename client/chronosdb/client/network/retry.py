"""Retrying of failed requests until their deadline.

Every retryable error is retried, because all requests are idempotent. For example, publishes are
deduplicated by message id, and acking an event twice has no further effect.
"""

from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, TypeAlias

import anyio
from anyio.lowlevel import current_token

from chronosdb.client.network.transfers import Transfers
from chronosdb.client.runtime.backoff import Backoff
from chronosdb.wire.errors import ChronosError, ConnectionLost, NotLeader, Timeout

#: Errors after which the attempt may still have succeeded.
_UNKNOWN: Final = (ConnectionLost, Timeout, NotLeader)

#: A connection that lasts this long resets the backoff. A node that refuses the client would have
#: dropped it sooner.
_STABLE_S: Final = 1.0

_WRONG_LOOP: Final = (
    "the client was connected on another event loop, and works only there: connect on this loop, or"
    " use chronosdb.client.sync; with pytest-asyncio, give the fixture and its tests one loop_scope"
)

#: Waits up to the given number of seconds after a failed attempt.
Pause: TypeAlias = Callable[[ChronosError, float], Awaitable[None]]


async def sleep(_error: ChronosError, delay_s: float) -> None:
    """Sleep for `delay_s` seconds. This is the default way to wait between retries."""
    await anyio.sleep(delay_s)


@dataclass(frozen=True, slots=True)
class Retry:
    """A retry policy: the overall timeout of a request and the backoff between attempts."""

    timeout_s: float
    backoff: Backoff
    unit: Callable[[], float]
    #: The native token of the event loop that runs the client's tasks.
    loop: object = None
    transfers: Transfers = field(default_factory=Transfers)

    def check_loop(self) -> None:
        """After a timeout, raise a Timeout that names the cause if the event loop is the wrong one."""
        if self.loop is not None and self.loop is not current_token().native_token:
            raise self._timeout(_WRONG_LOOP)

    def delays_s(self) -> Iterator[float]:
        """Return an infinite sequence of backoff delays in seconds."""
        return self.backoff.delays_s(self.unit)

    async def run[T](
        self, attempt: Callable[[], Awaitable[T]], pause: Pause = sleep, spent_s: float = 0
    ) -> T:
        """Call `attempt` until it succeeds, and return its result. `spent_s` shortens the timeout.

        Raises:
            ChronosError: a non-retryable error, or the last error before the deadline. If an
                earlier attempt failed but may have taken effect, its error is raised instead of
                a later retryable rejection. The caller then knows that data may have been stored.
            Timeout: the deadline passed during an attempt.
        """
        reported: ChronosError | None = None
        last: ChronosError | None = None
        with self.transfers.deadline(self.timeout_s, spent_s):
            for delay_s in self.delays_s():
                if not isinstance(reported, _UNKNOWN):
                    # Forget a rejection, because the next attempt may still take effect before the
                    # deadline.
                    reported = None
                try:
                    return await attempt()
                except ChronosError as error:
                    if not error.retryable:
                        raise
                    last = error
                if reported is None or isinstance(last, _UNKNOWN):
                    reported = last
                await pause(last, delay_s)
        self.check_loop()
        cause = (
            self.transfers.advice()
            if last is None
            else f"the attempt before had failed: {last.message}"
        )
        raise reported or self._timeout(cause)

    def _timeout(self, cause: str) -> Timeout:
        return Timeout(f"no answer within {self.timeout_s:g} s; the outcome is unknown; {cause}")


class Redial:
    """Chooses the pauses before a connection is opened again.

    A running job keeps its lease only if its worker reconnects promptly. So failed attempts and
    short-lived connections back off separately: an earlier outage does not delay the next reconnect.
    """

    def __init__(self, retry: Retry) -> None:
        self._retry = retry
        self._losses_s = retry.delays_s()
        self._failures_s = retry.delays_s()

    def after_loss_s(self, lasted_s: float) -> float:
        """Return the pause after the end of a connection."""
        if lasted_s >= _STABLE_S:
            self._losses_s = self._retry.delays_s()
        self._failures_s = islice(self._retry.delays_s(), 1, None)
        return next(self._losses_s)

    def after_failure_s(self) -> float:
        """Return the pause after a failed attempt to connect."""
        return next(self._failures_s)
