"""Reports the schedules that keep skipping occurrences because their last run is unfinished."""

from chronosdb.node.health.report import PROBLEMS_PER_KIND, SCHEDULE_SKIPPING
from chronosdb.node.schedules.overlap import Overlaps
from chronosdb.wire.messages import Problem
from chronosdb.wire.problems import NOTICE


async def skipping_notices(overlaps: Overlaps) -> list[Problem]:
    """Return a notice for each one. Only the node that runs the schedules knows them."""
    notices = []
    for one in await overlaps.blocked(recheck=PROBLEMS_PER_KIND):
        topic = one.topic
        remedy = (
            "start or resume the group's consumers; if they are at work, see whether the run is"
            f" running or postponed: `chronos group events {topic} {one.group}`"
            if one.group
            else f"start a consumer of topic {topic}"
        )
        message = f"schedule {one.name} keeps skipping occurrences, because {one.why}; {remedy}"
        notices.append(Problem(SCHEDULE_SKIPPING, NOTICE, "", topic, message, one.group))
    return notices
