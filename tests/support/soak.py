"""Split a test's parameters between `make test` and `make soak`."""

from collections.abc import Iterable

import pytest


def soak(*arguments: object) -> object:
    """Return one set of test arguments that `make test` skips."""
    return pytest.param(*arguments, marks=pytest.mark.soak)


def soak_after(count: int, values: Iterable[object]) -> list[object]:
    """Return the values of one parameter, of which `make test` runs only the first `count`."""
    return [value if index < count else soak(value) for index, value in enumerate(values)]
