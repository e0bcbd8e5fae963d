"""Endpoints that manage consumer groups."""

from typing import Annotated, Final, Literal

from msgspec import Meta

from chronosdb.common.arguments import check_group_settings
from chronosdb.node.frontends.http.call import Call
from chronosdb.node.frontends.http.endpoint import Routes
from chronosdb.node.frontends.http.models import (
    Input,
    Name,
    Time,
    time_ms,
)
from chronosdb.wire import messages as m
from chronosdb.wire.limits import MAX_MEMBER_CHARS, MAX_PAUSE_REASON_CHARS

routes: Final = Routes("Groups")

GROUP: Final = "/topics/{topic}/groups/{group}"


class GroupReset(Input):
    """The new position: "earliest", "latest" or a time. `force` resets a group with members."""

    to: Time
    dry_run: bool = False
    force: bool = False


class NewGroup(Input):
    """A group's mode, by default its present one or "shared", and where it starts if it is new."""

    mode: Literal["ordered", "shared", "keyed", "fair", "kafka"] | None = None
    start: Time = "earliest"


class GroupChange(Input):
    """The limits and retry settings to change. Null removes one."""

    settings: Annotated[
        dict[Name, bool | int | float | Annotated[str, Meta(max_length=128)] | None],
        Meta(max_length=64),
    ]


class Eviction(Input):
    """The member to evict."""

    member: Annotated[str, Meta(min_length=1, max_length=MAX_MEMBER_CHARS)]


class GroupPause(Input):
    """Why a group is paused."""

    reason: Annotated[str, Meta(max_length=MAX_PAUSE_REASON_CHARS)] = ""


@routes.get("/topics/{topic}/groups")
async def list_groups(call: Call, topic: Name) -> m.GroupsReply:
    """List a topic's consumer groups with their lag."""
    return m.GroupsReply(0, await call.retry(call.session.list_groups, topic))


@routes.get(GROUP)
async def get_group(call: Call, topic: Name, group: Name) -> m.GroupInfo:
    """Get a group's members and its progress in each partition."""
    return await call.retry(call.session.describe_group, topic, group)


@routes.put(GROUP)
async def create_group(call: Call, topic: Name, group: Name, body: NewGroup) -> m.GroupControls:
    """Create a group before its consumers start, or confirm that it exists."""
    start = group_position("start", body.start, call.now_ms())
    return await call.retry(call.session.create_group, topic, group, body.mode, start)


@routes.patch(GROUP)
async def update_group(call: Call, topic: Name, group: Name, body: GroupChange) -> m.GroupControls:
    """Change some of a group's limits and retry settings."""
    settings, reset = check_group_settings(body.settings)
    return await call.retry(call.session.update_group, topic, group, settings, reset)


@routes.post(GROUP + "/pause")
async def pause_group(call: Call, topic: Name, group: Name, body: GroupPause) -> m.GroupControls:
    """Stop deliveries to a group, without using any attempts. Its pulls return no events."""
    return await call.retry(call.session.pause_group, topic, group, body.reason)


@routes.post(GROUP + "/resume")
async def resume_group(call: Call, topic: Name, group: Name) -> m.GroupControls:
    """Continue deliveries to a paused group."""
    return await call.retry(call.session.resume_group, topic, group)


@routes.post(GROUP + "/evict")
async def evict_member(call: Call, topic: Name, group: Name, body: Eviction) -> None:
    """Disconnect a member that is frozen or gone, so that its events go to the other members."""
    await call.session.evict_member(topic, group, body.member)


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
