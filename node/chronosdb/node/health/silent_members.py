"""Reports the group members that hold events and no longer answer this node."""

import shlex

import trio

from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.groups.subscription import Subscription
from chronosdb.wire.messages import Problem
from chronosdb.wire.problems import NOTICE
from chronosdb.wire.units import format_duration


async def silent_member_notices(consumers: Consumers) -> list[Problem]:
    """Return a notice for each one. Its handler may just be holding the GIL, so it is no problem."""
    await trio.lowlevel.checkpoint()
    return [
        Problem("member_silent", NOTICE, "", member.topic, _describe(member, held), member.group)
        for member in consumers.silent
        if (held := consumers.count_leases(member))
    ]


def _describe(member: Subscription, held: int) -> str:
    seconds = round(trio.current_time() - (member.silent_since_s or 0))
    facts = (
        f"a member of group {member.group} of topic {member.topic}, on host {member.worker.host!r}"
        f" with pid {member.worker.pid}, has been silent for {format_duration(1000 * seconds)} and"
        f" holds {held:,} of the group's events"
    )
    if not member.member or not member.member.isprintable():
        return facts
    command = shlex.join(["chronos", "group", "evict", member.topic, member.group, member.member])
    return f"{facts}; if the process is frozen or gone, run `{command}`, which gives its events to other members"
