"""Turns the context managers that start nodes into fixtures, for tests that need no settings."""

from inspect import Parameter, Signature

import pytest
import trio

#: A failed test may leave a node unable to stop.
_STOP_S = 600


def fixture_of(start, *arguments, **settings):
    """Return a fixture with the value of `async with start(clock, *arguments, **settings)`."""

    async def started(clock):
        with trio.fail_after(float("inf")) as scope:
            async with start(clock, *arguments, **settings) as value:
                yield value
                scope.deadline = trio.current_time() + _STOP_S

    return pytest.fixture(started)


def parts_of(name, count):
    """Return a fixture for each item of the tuple that the fixture `name` provides."""

    def part(index):
        def item(**fixtures):
            return fixtures[name][index]

        item.__signature__ = Signature([Parameter(name, Parameter.KEYWORD_ONLY)])
        return pytest.fixture(item)

    return map(part, range(count))
