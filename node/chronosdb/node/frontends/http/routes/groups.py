"""Endpoints that manage consumer groups."""

from __future__ import annotations

from typing import Final

from chronosdb.node.frontends.http.call import Call
from chronosdb.node.frontends.http.endpoint import Routes
from chronosdb.node.frontends.http.models import (
    Input,
    Name,
    Time,
    time_ms,
)
from chronosdb.wire import messages as m

routes: Final = Routes("Groups")

GROUP: Final = "/topics/{topic}/groups/{group}"


class GroupReset(Input):
    """The new position: "earliest", "latest" or a time. `force` resets a group with members."""

    to: Time
    dry_run: bool = False
    force: bool = False


@routes.get("/topics/{topic}/groups")
async def list_groups(call: Call, topic: Name) -> m.GroupsReply:
    """List a topic's consumer groups with their lag."""
    return m.GroupsReply(0, await call.retry(call.session.list_groups, topic))


@routes.get(GROUP)
async def get_group(call: Call, topic: Name, group: Name) -> m.GroupInfo:
    """Get a group's members and its progress in each partition."""
    return await call.retry(call.session.describe_group, topic, group)


@routes.delete(GROUP)
async def delete_group(call: Call, topic: Name, group: Name) -> None:
    """Delete a group that has no members."""
    await call.session.delete_group(topic, group)


@routes.post(GROUP + "/reset")
async def reset_group(call: Call, topic: Name, group: Name, body: GroupReset) -> m.GroupMoved:
    """Move a group to another position, to skip events or to receive them again."""
    to = group_position("to", body.to, call.now_ms())
    moves = await call.session.reset_group(topic, group, to, dry_run=body.dry_run, force=body.force)
    return m.GroupMoved(0, moves)


def group_position(name: str, value: Time, now_ms: int) -> str | int:
    """Convert field `name` to "earliest", "latest" or epoch ms."""
    return value if value in {"earliest", "latest"} else time_ms(name, value, now_ms) or 0
