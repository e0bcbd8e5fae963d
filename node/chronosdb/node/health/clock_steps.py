"""Reports steps of the system clock in the log, the status and the metrics."""

import logging
from typing import Final

import trio

from chronosdb.node.monitoring.metric import Metric, single_metric
from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.node.runtime.clocks.timekeeper import Timekeeper
from chronosdb.wire.messages import Problem
from chronosdb.wire.problems import NOTICE

logger = logging.getLogger(__name__)

_SHOWN_MS: Final = 3_600_000


async def clock_notices(clock: Clock) -> list[Problem]:
    """Return a notice while the node ignores its system clock, and for an hour after a step."""
    await trio.lowlevel.checkpoint()
    clock.now_ms()  # Brings the keeper up to date.
    if (keeper := clock.keeper) is None:
        return []
    is_recent = keeper.steps and keeper.since_step_ms < _SHOWN_MS
    if keeper.follows_system and not is_recent:
        return []
    return [Problem("clock_stepped", NOTICE, "", "", _describe(keeper))]


def log_steps(clock: Clock) -> None:
    """From now on, log each step, and each change between following and ignoring the clock."""
    logged = 0, True

    def log_news() -> None:
        nonlocal logged
        keeper = clock.keeper
        if keeper is not None and logged != (keeper.steps, keeper.follows_system):
            logged = keeper.steps, keeper.follows_system
            logger.warning("%s", _describe(keeper))

    log_news()
    clock.on_step.append(log_news)


def clock_metrics(clock: Clock) -> list[Metric]:
    """Describe the steps, and how far the node doubts its system clock."""
    keeper = clock.keeper
    return [
        single_metric(
            "clock_steps",
            "Steps of the system clock by more than max_clock_skew.",
            keeper.steps if keeper else 0,
            counts=True,
        ),
        single_metric(
            "clock_ignored_seconds",
            "How far the system clock is ahead of the time that the node uses.",
            (keeper.system_offset_ms - keeper.offset_ms) / 1000 if keeper else 0,
        ),
        single_metric(
            "clock_untrusted_seconds",
            "Recent steps and downtime, which retention and expiry do not count yet.",
            keeper.untrusted_ms / 1000 if keeper else 0,
        ),
    ]


def _describe(keeper: Timekeeper) -> str:
    cause = "the system clock differed from the voters' at the start"
    if keeper.steps:
        cause = (
            f"the system clock stepped by {keeper.last_step_ms / 1000:+,.1f} s,"
            f" {keeper.since_step_ms // 1000:,} s ago (step {keeper.steps} since the start)"
        )
    if not keeper.follows_system:
        effect = (
            "the node ignores it until clock_step_hold is over and, in a cluster, the voters agree"
        )
    elif keeper.untrusted_ms:
        effect = "events fire by it, and deletions wait for clock_trust_after"
    else:
        effect = "the node follows it"
    return f"{cause}; {effect}. Check the host's time synchronization"
