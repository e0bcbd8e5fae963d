"""Seeded, reproducible task scheduling for trio.

This uses the same trio internals as Hypothesis. tests/simulation/test_seeded_trio.py checks our
assumptions about them.
"""

import trio

from tests.support.taskless import hide_tasks_from_callbacks


def schedule_by(seed: int) -> None:
    """Make the order of runnable tasks depend only on `seed`, and run callbacks outside of them."""
    hide_tasks_from_callbacks()
    trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING = True  # type: ignore[misc]
    trio._core._run._r.seed(seed)
