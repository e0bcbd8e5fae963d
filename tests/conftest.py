"""Configuration and fixtures shared by all tests."""

from __future__ import annotations

import signal

import pytest
from hypothesis import settings
from trio.testing import MockClock


def pytest_configure() -> None:
    """Disable Hypothesis deadlines, and restore SIGINT in case a CI runner ignores it."""
    settings.register_profile("busy machine", deadline=None)
    settings.load_profile("busy machine")
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture
def clock() -> MockClock:
    """A trio clock that jumps to the next deadline when all tasks are waiting."""
    return MockClock(autojump_threshold=0)
