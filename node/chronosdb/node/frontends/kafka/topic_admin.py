"""CreateTopics, DeleteTopics and CreatePartitions. Any node accepts them."""

from collections.abc import Awaitable
from typing import Final

import trio

from chronosdb.node.frontends.kafka.call import Call
from chronosdb.node.frontends.kafka.errors import KafkaError, code_of
from chronosdb.node.frontends.kafka.metadata import topic_uuid
from chronosdb.node.frontends.kafka.names import topic_name
from chronosdb.node.frontends.kafka.schema import ErrorCode, Request, Response
from chronosdb.node.frontends.kafka.topic_configs import TopicConfigs
from chronosdb.wire.errors import ChronosError, Conflict, InvalidArgument
from chronosdb.wire.limits import MAX_PARTITIONS_PER_TOPIC

#: A partition count or replication factor that leaves the choice to the broker.
_DEFAULT: Final = -1


async def create_topics(call: Call, request: Request) -> Response:
    """Create topics, or only validate them."""
    topics = [
        await outcome(_create(call, topic, dry_run=request.validate_only)) | {"name": topic.name}
        for topic in request.topics
    ]
    return {"topics": topics}


async def _create(call: Call, topic: Request, *, dry_run: bool) -> Response:
    session = call.session
    name = topic_name(topic.name)
    partitions = _partition_count(call, topic)
    configs = {config.name: config.value for config in topic.configs}
    settings = (await TopicConfigs.of(call)).new_settings(configs)
    if topic.replication_factor != _DEFAULT:
        settings["replication"] = topic.replication_factor
    exists = KafkaError(ErrorCode.topic_already_exists, f"Topic '{name}' already exists.")
    try:
        replication = await session.check_new_topic(name, partitions, settings)
        if not dry_run and not (await session.create_topic(name, partitions, settings)).created:
            raise exists
    except Conflict:
        raise exists from None
    except InvalidArgument as error:
        is_factor = error.details.get("setting") == "replication"
        code = ErrorCode.invalid_replication_factor if is_factor else ErrorCode.invalid_config
        raise KafkaError(code, error.message) from None
    created = [] if dry_run else (await session.describe_routes([name])).topics
    return {
        "topic_id": topic_uuid(created[0]) if created else None,
        "num_partitions": partitions,
        "replication_factor": replication,
        "configs": (await TopicConfigs.of(call, replication)).describe(settings),
    }


def _partition_count(call: Call, topic: Request) -> int:
    if topic.assignments:
        raise KafkaError(
            ErrorCode.invalid_replica_assignment,
            "ChronosDB places replicas itself: give a partition count and a replication factor",
        )
    count: int = (
        call.config.kafka_partitions if topic.num_partitions == _DEFAULT else topic.num_partitions
    )
    if not 1 <= count <= MAX_PARTITIONS_PER_TOPIC:
        message = f"a topic has 1 to {MAX_PARTITIONS_PER_TOPIC} partitions, not {count}"
        raise KafkaError(ErrorCode.invalid_partitions, message)
    return count


async def delete_topics(call: Call, request: Request) -> Response:
    """Delete topics by name or, from version 6, by id."""
    if call.version < 6:
        topics = [{"name": name} for name in request.topic_names]
    else:
        routes = await call.session.describe_routes(None)
        names = {topic_uuid(info): info.name for info in routes.topics}
        topics = [vars(t) | {"name": t.name or names.get(t.topic_id)} for t in request.topics]
    return {"responses": [t | await outcome(_delete(call, t["name"])) for t in topics]}


async def _delete(call: Call, name: str | None) -> Response:
    if name is None:
        raise KafkaError(ErrorCode.unknown_topic_id, "there is no topic with this id")
    try:
        await call.session.delete_kafka_topic(topic_name(name))
    except Conflict as error:
        raise KafkaError(ErrorCode.policy_violation, error.message) from None
    return {}


async def create_partitions(call: Call, request: Request) -> Response:
    """Refuse to add partitions. That takes a split, which runs for longer than a request may."""
    return {"results": [{"name": t.name} | await outcome(_grow(call, t)) for t in request.topics]}


async def _grow(call: Call, topic: Request) -> Response:
    name = topic_name(topic.name)
    count = (await call.session.describe_topic(name)).topic.partitions
    has = f"the partition count of the topic is {count}"
    if topic.count <= count:
        raise KafkaError(ErrorCode.invalid_partitions, f"{has}, and can only be raised")
    raise KafkaError(
        ErrorCode.policy_violation,
        f"{has}, and only a split multiplies that, by a power of two: run `chronos topic split"
        f" {name} --partitions {count << ((topic.count - 1) // count).bit_length()}`",
    )


async def outcome(work: Awaitable[Response]) -> Response:
    """Return the result for one topic of a request, or its error."""
    try:
        result = await work
    except ChronosError as error:
        code = ErrorCode.request_timed_out if error.retryable else code_of(error)
        result = {"error_code": code, "error_message": error.message}
    await trio.lowlevel.checkpoint()
    return result
