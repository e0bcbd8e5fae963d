"""Marks for tests that need more than the lowest versions of the extra `testing`."""

from importlib.metadata import version

import pytest

needs_time_machine_3 = pytest.mark.skipif(
    version("time-machine").startswith("2."), reason="it also moves the monotonic clock"
)
