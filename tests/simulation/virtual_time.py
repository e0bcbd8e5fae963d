"""Run tests of simulation components in virtual time."""

from collections.abc import Awaitable, Callable
from functools import partial, wraps
from typing import Any

import trio

from tests.simulation.leaping_clock import LeapingClock


def in_virtual_time(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Decorate an async test to run under a `LeapingClock`."""

    @wraps(test)
    def run(**fixtures: Any) -> None:
        trio.run(partial(test, **fixtures), clock=LeapingClock())

    return run
