"""ListGroups, DescribeGroups and DeleteGroups. They cover Kafka groups, not native ones."""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress

import trio

from chronosdb.node.api.kafka.values import Description, State
from chronosdb.node.frontends.kafka.call import Call
from chronosdb.node.frontends.kafka.group_errors import group_code
from chronosdb.node.frontends.kafka.names import group_id_of, group_name
from chronosdb.node.frontends.kafka.schema import ErrorCode, Request, Response
from chronosdb.wire.errors import ChronosError, NotFound


async def list_groups(call: Call, request: Request) -> Response:
    """List the groups that this node coordinates. Clients ask every node."""
    try:
        groups = await call.session.list_kafka_groups()
    except ChronosError as error:
        return {"error_code": group_code(error)}
    states = {state.lower() for state in getattr(request, "states_filter", ())}
    types = {name.lower() for name in getattr(request, "types_filter", ())}
    if types and "classic" not in types:
        return {}
    return {"groups": [_summary(g) for g in groups if not states or g.state.lower() in states]}


async def describe_groups(call: Call, request: Request) -> Response:
    """Describe groups and their members. An unknown group has the state "Dead"."""
    return {"groups": await _for_each(_describe, call, request.groups)}


async def delete_groups(call: Call, request: Request) -> Response:
    """Delete groups that have no members, with their offsets."""
    return {"results": await _for_each(_delete, call, request.groups_names)}


async def _for_each(
    handle: Callable[[Call, Description], Awaitable[Response]], call: Call, names: Iterable[str]
) -> list[Response]:
    results = []
    for name in dict.fromkeys(names):
        await trio.lowlevel.checkpoint()
        try:
            result = await handle(call, await call.session.describe_kafka_group(group_name(name)))
        except ChronosError as error:
            result = {"error_code": group_code(error, ErrorCode.non_empty_group)}
        results.append(result | {"group_id": name})
    return results


def _summary(group: Description) -> Response:
    return {
        "group_id": group_id_of(group.name),
        "group_state": group.state,
        "group_type": "classic",
        "protocol_type": group.protocol_type,
    }


async def _describe(_call: Call, group: Description) -> Response:
    if not group.exists:
        return {"group_state": "Dead"}
    is_stable = group.state is State.STABLE
    members = [
        {
            "member_id": member.member_id,
            "group_instance_id": member.instance_id,
            "client_id": member.client_id,
            "client_host": f"/{member.client_host}",
            "member_metadata": member.metadata if is_stable else b"",
            "member_assignment": member.assignment.data if is_stable else b"",
        }
        for member in group.members
    ]
    return _summary(group) | {"protocol_data": group.protocol, "members": members}


async def _delete(call: Call, group: Description) -> Response:
    if not group.exists:
        return {"error_code": ErrorCode.group_id_not_found}
    if group.members:
        return {"error_code": ErrorCode.non_empty_group}
    for topic in group.committed_topics:
        with suppress(NotFound):  # Another request deleted the group or its topic first.
            await call.session.delete_group(topic, group.name)
    return {}
