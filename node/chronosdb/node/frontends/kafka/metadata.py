"""The APIs that describe brokers, topics, partition leaders and reassignments."""

from typing import Final
from uuid import UUID

from chronosdb.node.api.kafka.routes import Routes, node_number
from chronosdb.node.frontends.kafka.call import Call
from chronosdb.node.frontends.kafka.errors import code_of
from chronosdb.node.frontends.kafka.first_use import create_missing
from chronosdb.node.frontends.kafka.schema import ErrorCode, Request, Response
from chronosdb.raft import TopicInfo
from chronosdb.wire.errors import ChronosError, InvalidArgument

#: The partitions in one response to DescribeTopicPartitions, as in Kafka.
_PAGE_MAX: Final = 2000


def topic_uuid(topic: TopicInfo) -> UUID:
    """Return a topic's Kafka id. A later topic of the same name has another one."""
    return UUID(int=(topic.created_ms % 2**64) << 64 | topic.id)


async def metadata(call: Call, request: Request) -> Response:
    """Describe the brokers and the requested topics, which may be created for the occasion."""
    if request.topics is None or (call.version == 0 and not request.topics):
        routes = await call.session.describe_routes(None)
        return _cluster(routes) | {"topics": [_topic(routes, info) for info in routes.topics]}
    # Without duplicates, which would multiply the size of the response.
    names = list(dict.fromkeys(one.name for one in request.topics if one.name))
    ids = dict.fromkeys(getattr(one, "topic_id", None) for one in request.topics if not one.name)
    routes = await call.session.describe_routes(None if ids else names)
    codes: dict[str, ErrorCode] = {}
    if call.config.kafka_auto_create and getattr(request, "allow_auto_topic_creation", True):
        known = {info.name for info in routes.topics}
        if codes := await create_missing(call, [name for name in names if name not in known]):
            routes = await call.session.describe_routes(None if ids else names)
    by_name = {info.name: info for info in routes.topics}
    by_id = {topic_uuid(info): info for info in routes.topics}
    topics = [
        _topic(routes, by_name[name])
        if name in by_name
        else {"name": name, "error_code": codes.get(name) or await _why_missing(call, name)}
        for name in names
    ]
    for uuid in ids:
        code = ErrorCode.unknown_topic_id if uuid else ErrorCode.invalid_topic_exception
        unknown = {"topic_id": uuid, "error_code": code}
        topics.append(_topic(routes, by_id[uuid]) if uuid in by_id else unknown)
    return _cluster(routes) | {"topics": topics}


async def describe_cluster(call: Call, _request: Request) -> Response:
    """Describe the brokers."""
    return _cluster(await call.session.describe_routes([]))


async def describe_topic_partitions(call: Call, request: Request) -> Response:
    """Describe one page of the partitions of the named topics, or else of all, in name order."""
    names = sorted({one.name for one in request.topics})
    routes = await call.session.describe_routes(names or None)
    by_name = {info.name: info for info in routes.topics}
    cursor = request.cursor
    first_name, first_index = (cursor.topic_name, cursor.partition_index) if cursor else ("", 0)
    room = min(max(1, request.response_partition_limit), _PAGE_MAX)
    topics: list[Response] = []
    for name in (name for name in names or by_name if name >= first_name):
        if name not in by_name:
            topics.append({"name": name, "error_code": await _why_missing(call, name)})
            continue
        topic = _topic(routes, by_name[name])
        start = max(0, first_index) * (name == first_name)
        if page := topic["partitions"][start : start + room]:
            topics.append(topic | {"partitions": page})
        if start + room < by_name[name].partitions:
            following = {"topic_name": name, "partition_index": start + room}
            return {"topics": topics, "next_cursor": following}
        room -= len(page)
    return {"topics": topics}


async def list_partition_reassignments(call: Call, request: Request) -> Response:
    """List the partitions that are moving to other nodes."""
    wanted = {(t.name, index) for t in request.topics or () for index in t.partition_indexes}
    topics = []
    for info in (await call.session.describe_routes(None)).topics:
        moves = [
            _move(info, index)
            for index, target in enumerate(info.targets)
            if target and (request.topics is None or (info.name, index) in wanted)
        ]
        if moves:
            topics.append({"name": info.name, "partitions": moves})
    return {"topics": topics}


def _move(info: TopicInfo, index: int) -> Response:
    target = info.targets[index]
    nodes = dict.fromkeys((*target, *info.replicas[index]))
    return {
        "partition_index": index,
        "replicas": list(map(node_number, nodes)),
        "adding_replicas": [node_number(node) for node in target if node not in info.isrs[index]],
        "removing_replicas": [node_number(node) for node in nodes if node not in target],
    }


def _cluster(routes: Routes) -> Response:
    brokers = [
        {"node_id": number, "broker_id": number, "host": host, "port": port, "rack": rack or None}
        for number, host, port, rack in routes.nodes.values()
    ]
    controller = routes.controller if routes.controller in routes.nodes else routes.me
    return {
        "brokers": brokers,
        "cluster_id": routes.cluster_id,
        "controller_id": node_number(controller),
    }


def _topic(routes: Routes, info: TopicInfo) -> Response:
    live = routes.nodes
    partitions = [
        {
            "error_code": ErrorCode.none if leader in live else ErrorCode.leader_not_available,
            "partition_index": index,
            "leader_id": node_number(leader) if leader in live else -1,
            "leader_epoch": info.epochs[index],
            "replica_nodes": [node_number(node) for node in info.replicas[index]],
            "isr_nodes": [node_number(node) for node in info.isrs[index]],
            "offline_replicas": [node_number(n) for n in info.replicas[index] if n not in live],
        }
        for index, leader in enumerate(info.leaders)
    ]
    return {"name": info.name, "topic_id": topic_uuid(info), "partitions": partitions}


async def _why_missing(call: Call, name: str) -> ErrorCode:
    """Tell why a topic is not listed, without revealing whether a forbidden topic exists."""
    try:
        await call.session.describe_topic(name)
    except InvalidArgument:
        return ErrorCode.invalid_topic_exception
    except ChronosError as error:
        return code_of(error)
    return ErrorCode.leader_not_available  # The topic was created during this request.
