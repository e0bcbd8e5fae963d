"""Runs a test on trio and on asyncio, both with a clock that jumps over every wait."""

import asyncio
import selectors
from collections.abc import Awaitable, Callable, Mapping
from functools import partial, wraps
from inspect import Parameter, Signature, signature
from typing import Any, cast

import anyio
import pytest
import sniffio
import trio
from trio.testing import MockClock

Test = Callable[..., Awaitable[None]]


def both_backends(test: Test) -> Callable[..., None]:
    """Run an async test once per backend, in virtual time."""

    def run(backend: str, **arguments: object) -> None:
        call = partial(test, **arguments)
        anyio.run(call, backend=backend, backend_options=_OPTIONS[backend]())

    run.__name__ = test.__name__
    run.__doc__ = test.__doc__
    run.__module__ = test.__module__
    backend = Parameter("backend", Parameter.KEYWORD_ONLY)
    parameters = [*signature(test).parameters.values(), backend]
    # pytest reads the test's parameters from the signature.
    run.__signature__ = Signature(parameters)  # type: ignore[attr-defined]
    return cast("Callable[..., None]", pytest.mark.parametrize("backend", list(_OPTIONS))(run))


def both_backends_with(start, *names: str) -> Callable[[Test], Callable[..., None]]:
    """Return a `both_backends` that passes a test those results of `start()` that it names."""

    def decorate(test: Test) -> Callable[..., None]:
        wanted = signature(test).parameters

        @wraps(test)
        async def started(**arguments: object) -> None:
            async with start() as results:
                named = zip(names, results, strict=True)
                await test(**{name: one for name, one in named if name in wanted}, **arguments)

        started.__signature__ = Signature([one for one in wanted.values() if one.name not in names])
        return both_backends(started)

    return decorate


def block(seconds: float) -> None:
    """Advance the clock as if the application had blocked the event loop."""
    if sniffio.current_async_library() == "trio":
        cast("MockClock", trio.lowlevel.current_clock()).jump(seconds)
    else:
        cast("_JumpingLoop", asyncio.get_running_loop()).jump(seconds)


class _JumpingSelector(selectors.DefaultSelector):
    """A selector that advances the clock to the next timer instead of blocking."""

    def __init__(self) -> None:
        super().__init__()
        self.now_s = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = super().select(0)
        if not ready:
            assert timeout is not None, "every task waits and no timer is set: a deadlock"
            self.now_s += timeout
        return ready


class _JumpingLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self._jumping = _JumpingSelector()
        super().__init__(self._jumping)

    def jump(self, seconds: float) -> None:
        self._jumping.now_s += seconds

    def time(self) -> float:
        return self._jumping.now_s


_OPTIONS: Mapping[str, Callable[[], dict[str, Any]]] = {
    "trio": lambda: {"clock": MockClock(autojump_threshold=0)},
    "asyncio": lambda: {"loop_factory": _JumpingLoop},
}
