"""Gives a running task its event, so that it can ask whether it is to stop."""

from contextvars import ContextVar
from typing import Final

from chronosdb.client.sync import SyncDelivery
from chronosdb.contrib.django.cancelling import CANCELLER

#: The worker gives each call a context of its own.
RUNNING: Final = ContextVar[SyncDelivery | None]("chronosdb.django.event", default=None)


def current_event() -> SyncDelivery | None:
    """Return the event of the running task, or None if `chronos_worker` is not running one.

    Use its `stop_requested` and `wait_for_stop`, and leave its ack to the worker. A stop
    cancels an `async def` task only if that has not called this function.
    """
    if (canceller := CANCELLER.get()) is not None:
        canceller.ignore_stops()
    return RUNNING.get()
