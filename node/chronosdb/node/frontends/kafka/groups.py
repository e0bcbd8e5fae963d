"""FindCoordinator and the classic group protocol: JoinGroup, SyncGroup, Heartbeat and LeaveGroup."""

from typing import Final

import trio

from chronosdb.node.api.kafka.routes import Routes
from chronosdb.node.api.kafka.values import NO_GENERATION, Assignment, Caller, GroupError, Join
from chronosdb.node.frontends.kafka.call import Call
from chronosdb.node.frontends.kafka.consumer_protocol import assigned_partitions, subscribed_topics
from chronosdb.node.frontends.kafka.errors import KafkaError
from chronosdb.node.frontends.kafka.group_errors import group_code, transaction_code
from chronosdb.node.frontends.kafka.names import group_name
from chronosdb.node.frontends.kafka.schema import ErrorCode, Request, Response
from chronosdb.wire.errors import ChronosError, InvalidArgument

_GROUP_KEY: Final = 0
_TRANSACTION_KEY: Final = 1
#: The limit of one member's subscriptions, and of one group's assignments.
_OPAQUE_BYTES_MAX: Final = 1024 * 1024


def caller_of(request: Request, generation: int = NO_GENERATION) -> Caller:
    """Return the member that a request identifies."""
    return Caller(request.member_id, getattr(request, "group_instance_id", None), generation)


async def find_coordinator(call: Call, request: Request) -> Response:
    """Return the address of the coordinator of each group or transactional id."""
    routes = await call.session.describe_routes([])
    key_type = getattr(request, "key_type", _GROUP_KEY)
    found = []
    for key in request.coordinator_keys if call.version >= 4 else [request.key]:
        await trio.lowlevel.checkpoint()
        try:
            result = await _coordinator(call, routes, key_type, key)
        except ChronosError as error:
            code = transaction_code(error) if key_type == _TRANSACTION_KEY else group_code(error)
            result = {"error_code": code, "error_message": error.message, "node_id": -1, "port": -1}
        found.append(result | {"key": key})
    return {"coordinators": found} if call.version >= 4 else found[0]


async def _coordinator(call: Call, routes: Routes, key_type: int, key: str) -> Response:
    if key_type == _TRANSACTION_KEY:
        node = await call.session.find_transaction_coordinator(key)
    elif key_type == _GROUP_KEY:
        node = await call.session.find_coordinator(group_name(key))
    else:
        raise InvalidArgument(f"ChronosDB has no coordinators of type {key_type}")
    if (endpoint := routes.nodes.get(node)) is None:
        raise KafkaError(
            ErrorCode.coordinator_not_available,
            f"node {node} is the coordinator, but is unreachable or lacks --kafka-listen",
        )
    return {"node_id": endpoint.number, "host": endpoint.host, "port": endpoint.port}


async def join_group(call: Call, request: Request) -> Response:
    """Join a group, and respond when its next generation starts."""
    try:
        name = group_name(request.group_id)
        joined = await call.session.join_kafka_group(name, _join(call, request))
    except ChronosError as error:
        issued = error.member_id if isinstance(error, GroupError) else ""
        return {"error_code": group_code(error), "member_id": issued or request.member_id}
    return {
        "generation_id": joined.generation,
        "protocol_type": request.protocol_type,
        "protocol_name": joined.protocol,
        "leader": joined.leader,
        "skip_assignment": joined.skip_assignment,
        "member_id": joined.member_id,
        "members": [
            {"member_id": m.member_id, "group_instance_id": m.instance_id, "metadata": m.metadata}
            for m in joined.members
        ],
    }


def _join(call: Call, request: Request) -> Join:
    protocols = {protocol.name: protocol.metadata for protocol in request.protocols}
    _check_size(protocols)
    # A consumer lists the same topics for each of its strategies.
    subscription = next(iter(protocols.values()), b"")
    return Join(
        caller_of(request),
        request.protocol_type,
        protocols,
        frozenset(subscribed_topics(subscription) if request.protocol_type == "consumer" else ()),
        request.session_timeout.total_seconds(),
        getattr(request, "rebalance_timeout", request.session_timeout).total_seconds(),
        call.client_id[:255],
        call.client_host,
        confirms_id=call.version >= 4,
        can_skip_assignment=call.version >= 9,
    )


async def sync_group(call: Call, request: Request) -> Response:
    """Respond with the member's assignment, once the group's leader has sent it."""
    shares = {share.member_id: share.assignment for share in request.assignments}
    try:
        _check_size(shares)
        assignment = await call.session.sync_kafka_group(
            group_name(request.group_id),
            caller_of(request, request.generation_id),
            {id_: Assignment(data, assigned_partitions(data)) for id_, data in shares.items()},
        )
    except ChronosError as error:
        return {"error_code": group_code(error)}
    return {
        "assignment": assignment.data,
        "protocol_type": getattr(request, "protocol_type", None),
        "protocol_name": getattr(request, "protocol_name", None),
    }


async def heartbeat(call: Call, request: Request) -> Response:
    """Extend a member's session, and tell it when the group is rebalancing."""
    caller = caller_of(request, request.generation_id)
    try:
        await call.session.heartbeat_kafka_group(group_name(request.group_id), caller)
    except ChronosError as error:
        return {"error_code": group_code(error)}
    return {}


async def leave_group(call: Call, request: Request) -> Response:
    """Remove one member or, from version 3, several."""
    results = []
    for member in request.members if call.version >= 3 else [request]:
        await trio.lowlevel.checkpoint()
        code = ErrorCode.none
        try:
            await call.session.leave_kafka_group(group_name(request.group_id), caller_of(member))
        except ChronosError as error:
            code = group_code(error)
            is_about_member = code in {ErrorCode.unknown_member_id, ErrorCode.fenced_instance_id}
            if call.version < 3 or not is_about_member:
                return {"error_code": code}
        results.append(vars(member) | {"error_code": code})
    return {"members": results}


def _check_size(values: dict[str, bytes]) -> None:
    if sum(map(len, values.values())) > _OPAQUE_BYTES_MAX:
        raise KafkaError(ErrorCode.message_too_large)
