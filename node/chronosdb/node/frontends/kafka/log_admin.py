"""DeleteRecords and DescribeLogDirs, which concern the partitions on this node."""

from typing import Final

import trio

from chronosdb.node.frontends.kafka.call import Call
from chronosdb.node.frontends.kafka.errors import KafkaError, code_of
from chronosdb.node.frontends.kafka.schema import ErrorCode, Request, Response
from chronosdb.wire.errors import ChronosError, Conflict

_HIGH_WATERMARK: Final = -1
#: A node has one data directory, whose path is no concern of clients.
_LOG_DIR: Final = "/"
_TIMEOUT_MIN_S: Final = 1.0


async def delete_records(call: Call, request: Request) -> Response:
    """Advance the first offset of partitions that this node leads."""
    until_s = trio.current_time() + max(request.timeout.total_seconds(), _TIMEOUT_MIN_S)
    topics = []
    for topic in request.topics:
        results = []
        for wanted in topic.partitions:
            result: Response = {"low_watermark": -1, "error_code": ErrorCode.request_timed_out}
            with trio.move_on_at(until_s):
                await trio.lowlevel.checkpoint()
                try:
                    result = {"low_watermark": await _delete(call, topic.name, wanted)}
                except Conflict:
                    result["error_code"] = ErrorCode.policy_violation
                except ChronosError as error:
                    result["error_code"] = code_of(error)
            results.append(result | {"partition_index": wanted.partition_index})
        topics.append({"name": topic.name, "partitions": results})
    return {"topics": topics}


async def _delete(call: Call, topic: str, wanted: Request) -> int:
    end = (await call.session.position_range(topic, wanted.partition_index)).end
    position = end if wanted.offset == _HIGH_WATERMARK else wanted.offset
    if not 0 <= position <= end:
        raise KafkaError(ErrorCode.offset_out_of_range)
    return await call.session.delete_fired(topic, wanted.partition_index, position)


async def describe_log_dirs(call: Call, request: Request) -> Response:
    """Report the sizes of this node's replicas."""
    wanted = {(t.topic, index) for t in request.topics or () for index in t.partitions}
    topics: dict[str, list[Response]] = {}
    for (name, index), nbytes in (await call.session.log_sizes()).items():
        if request.topics is None or (name, index) in wanted:
            topics.setdefault(name, []).append({"partition_index": index, "partition_size": nbytes})
    listed = [{"name": name, "partitions": partitions} for name, partitions in topics.items()]
    return {"results": [{"log_dir": _LOG_DIR, "topics": listed}]}
