"""OffsetCommit, OffsetFetch and OffsetDelete."""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Final, TypeAlias

import trio

from chronosdb.node.api.kafka.values import OFFSET_METADATA_CHARS_MAX, Caller, Offset
from chronosdb.node.frontends.kafka.call import Call
from chronosdb.node.frontends.kafka.group_errors import group_code
from chronosdb.node.frontends.kafka.groups import caller_of
from chronosdb.node.frontends.kafka.names import group_name, is_name
from chronosdb.node.frontends.kafka.schema import ErrorCode, Request, Response
from chronosdb.wire.errors import ChronosError
from chronosdb.wire.limits import MAX_PARTITIONS_PER_TOPIC

_CONCURRENT_TOPICS: Final = 16
_INDEXES: Final = range(MAX_PARTITIONS_PER_TOPIC)
#: KafkaJS commits this to reset a group. An offset of 0 is stored as the first retained one.
_EARLIEST: Final = -2

#: Takes a topic, a group, the caller and offsets by partition; returns the partitions that exist.
_Store: TypeAlias = Callable[[str, str, Caller, dict[int, Offset]], Awaitable[Iterable[int]]]
_Translate: TypeAlias = Callable[[ChronosError], ErrorCode]


async def offset_commit(call: Call, request: Request) -> Response:
    """Store offsets, and respond once they are durable."""
    caller = caller_of(request, request.generation_id_or_member_epoch)
    return await commit_each(request, caller, call.session.commit_offsets, group_code)


async def commit_each(
    request: Request, caller: Caller, store: _Store, code: _Translate
) -> Response:
    """Pass the offsets of each of a request's topics to `store`, and return the response."""
    commit = partial(_commit, request.group_id, caller, store, code)
    return {"topics": await _for_each(commit, request.topics)}


async def _commit(
    group_id: str, caller: Caller, store: _Store, code: _Translate, topic: Request
) -> Response:
    codes: dict[int, ErrorCode] = {}
    offsets: dict[int, Offset] = {}
    for one in topic.partitions:
        index = one.partition_index
        metadata = one.committed_metadata or ""
        codes[index] = ErrorCode.unknown_topic_or_partition
        if len(metadata) > OFFSET_METADATA_CHARS_MAX:
            codes[index] = ErrorCode.offset_metadata_too_large
        elif index in _INDEXES and is_name(topic.name):
            position = 0 if one.committed_offset == _EARLIEST else max(-1, one.committed_offset)
            offsets[index] = Offset(position, metadata)
    if offsets:
        try:
            stored = await store(topic.name, group_name(group_id), caller, offsets)
            codes |= dict.fromkeys(stored, ErrorCode.none)
        except ChronosError as error:
            codes |= dict.fromkeys(offsets, code(error))
    return _topic_result(topic.name, codes)


async def offset_fetch(call: Call, request: Request) -> Response:
    """Return the offsets of one group or, from version 8, of several."""
    stable = getattr(request, "require_stable", False)
    if call.version < 8:
        return await _fetch_group(call, request, stable)
    groups = {group.group_id: group for group in request.groups}
    return {"groups": [await _fetch_group(call, group, stable) for group in groups.values()]}


async def _fetch_group(call: Call, request: Request, stable: bool) -> Response:
    await trio.lowlevel.checkpoint()
    group = request.group_id
    wanted: dict[str, set[int]] = {}
    for topic in request.topics or ():
        wanted.setdefault(topic.name, set()).update(topic.partition_indexes)
    names = list(wanted)
    if request.topics is None:
        try:
            names = (await call.session.describe_kafka_group(group_name(group))).committed_topics
        except ChronosError as error:
            return {"group_id": group, "error_code": group_code(error)}
    topics = await _for_each(
        lambda name: _fetch_topic(call, group, name, wanted.get(name), stable), names
    )
    # Clients retry only errors of the whole group, and some ignore those of single partitions.
    code = next((topic["error_code"] for topic in topics if topic["error_code"]), ErrorCode.none)
    return {"group_id": group, "topics": topics, "error_code": code}


async def _fetch_topic(
    call: Call, group: str, topic: str, indexes: set[int] | None, stable: bool
) -> Response:
    """Report the offsets of the given partitions, or of all that have one.

    With `stable`, an offset that a transaction may still change is an error that clients retry.
    """
    code = ErrorCode.none
    offsets = {}
    unstable = set[int]()
    valid = list(_INDEXES) if indexes is None else [i for i in indexes if i in _INDEXES]
    try:
        if is_name(topic):
            if stable:  # First, because a transaction may finish between the two requests.
                unstable = await call.session.unstable_offsets(topic, group_name(group))
            offsets = await call.session.committed_offsets(topic, group_name(group), valid)
    except ChronosError as error:
        code = group_code(error)
    if indexes is None:
        indexes = {index for index, offset in offsets.items() if offset.position >= 0} | unstable
    offsets = {index: offset for index, offset in offsets.items() if index not in unstable}
    partitions = [
        {
            "partition_index": index,
            "committed_offset": offsets.get(index, Offset()).position,
            "metadata": offsets.get(index, Offset()).metadata,
            "error_code": code or (ErrorCode.unstable_offset_commit if index in unstable else code),
        }
        for index in sorted(indexes)
    ]
    return {"name": topic, "partitions": partitions, "error_code": code}


async def offset_delete(call: Call, request: Request) -> Response:
    """Delete offsets in topics that the group no longer consumes."""
    try:
        group = await call.session.describe_kafka_group(group_name(request.group_id))
    except ChronosError as error:
        return {"error_code": group_code(error)}
    if not group.exists:
        return {"error_code": ErrorCode.group_id_not_found}
    return {"topics": await _for_each(partial(_delete, call, group.name), request.topics)}


async def _delete(call: Call, group: str, topic: Request) -> Response:
    code = ErrorCode.none
    indexes = [one.partition_index for one in topic.partitions]
    try:
        await call.session.delete_offsets(topic.name, group, indexes)
    except ChronosError as error:
        code = group_code(error, ErrorCode.group_subscribed_to_topic)
    return _topic_result(topic.name, dict.fromkeys(indexes, code))


def _topic_result(name: str, codes: dict[int, ErrorCode]) -> Response:
    partitions = [{"partition_index": index, "error_code": code} for index, code in codes.items()]
    return {"name": name, "partitions": partitions}


async def _for_each[T](
    handle: Callable[[T], Awaitable[Response]], topics: Sequence[T]
) -> list[Response]:
    """Handle several topics at a time, so that their fsyncs overlap. Results keep their order."""
    if len(topics) == 1:
        return [await handle(topics[0])]
    results: list[Response] = [{} for _ in topics]
    remaining = enumerate(topics)

    async def work() -> None:
        for number, topic in remaining:
            results[number] = await handle(topic)
            await trio.lowlevel.checkpoint()

    async with trio.open_nursery() as nursery:
        for _ in topics[:_CONCURRENT_TOPICS]:
            nursery.start_soon(work)
    return results
