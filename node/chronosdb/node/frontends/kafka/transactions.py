"""InitProducerId, AddPartitionsToTxn, AddOffsetsToTxn, TxnOffsetCommit and EndTxn.

Only the versions before Kafka 4 are served, in which a client announces each transaction.
"""

import logging
from collections.abc import Awaitable
from datetime import timedelta
from functools import partial
from typing import Final

from chronosdb.node.api.access import Action, Kind, Permission, Resource
from chronosdb.node.api.kafka.values import Caller, Identity
from chronosdb.node.frontends.kafka.call import Call
from chronosdb.node.frontends.kafka.errors import KafkaError, refusal_code
from chronosdb.node.frontends.kafka.group_errors import group_code, transaction_code
from chronosdb.node.frontends.kafka.group_offsets import commit_each
from chronosdb.node.frontends.kafka.groups import caller_of
from chronosdb.node.frontends.kafka.names import group_name
from chronosdb.node.frontends.kafka.schema import ErrorCode, Request, Response
from chronosdb.wire.errors import ChronosError
from chronosdb.wire.text import printable, quoted

logger = logging.getLogger(__name__)

_TIMEOUT_MAX_MS: Final = 3_600_000


async def init_producer_id(call: Call, request: Request) -> Response:
    """Start a transactional id's next epoch. Any other producer gets a random id, from any node."""
    if not request.transactional_id:
        return {"producer_id": call.env.random.getrandbits(63), "producer_epoch": 0}
    timeout_ms = request.transaction_timeout // timedelta(milliseconds=1)
    if not 0 < timeout_ms <= _TIMEOUT_MAX_MS:
        raise KafkaError(ErrorCode.invalid_transaction_timeout)
    claimed = _identity(request) if getattr(request, "producer_id", -1) >= 0 else None
    try:
        identity = await call.session.initialize_producer(
            request.transactional_id, claimed, timeout_ms
        )
    except ChronosError as error:
        code = _code(call, request.transactional_id, error, knows_fenced=call.version >= 4)
        return {"error_code": code, "producer_epoch": -1}
    return {"producer_id": identity.producer_id, "producer_epoch": identity.epoch}


async def add_partitions_to_txn(call: Call, request: Request) -> Response:
    """Open a transaction, if all the partitions exist and the user may publish to them."""
    topics = request.v3_and_below_topics
    transactional_id = request.v3_and_below_transactional_id
    names = sorted({topic.name for topic in topics})
    counts = {t.name: t.partitions for t in (await call.session.describe_routes(names)).topics}
    refused: dict[tuple[str, int], ErrorCode] = {}
    for topic in topics:
        need = Permission(Action.PUBLISH, Resource(Kind.TOPIC, topic.name))
        is_allowed = call.session.policy.allows(call.session.principal, need)
        for index in topic.partitions:
            if not is_allowed:
                refused[topic.name, index] = ErrorCode.topic_authorization_failed
            elif not 0 <= index < counts.get(topic.name, 0):
                refused[topic.name, index] = ErrorCode.unknown_topic_or_partition
    code = ErrorCode.operation_not_attempted
    if not refused:
        identity = Identity(request.v3_and_below_producer_id, request.v3_and_below_producer_epoch)
        begin = call.session.begin_kafka_transaction(transactional_id, identity)
        code = await _outcome(call, transactional_id, begin)
    results = [
        {
            "name": topic.name,
            "results_by_partition": [
                {"partition_index": i, "partition_error_code": refused.get((topic.name, i), code)}
                for i in topic.partitions
            ],
        }
        for topic in topics
    ]
    return {"results_by_topic_v3_and_below": results}


async def add_offsets_to_txn(call: Call, request: Request) -> Response:
    """Open a transaction. The group is authorized with each topic, by TxnOffsetCommit."""
    group_name(request.group_id)
    begin = call.session.begin_kafka_transaction(request.transactional_id, _identity(request))
    return {"error_code": await _outcome(call, request.transactional_id, begin)}


async def txn_offset_commit(call: Call, request: Request) -> Response:
    """Add offsets to a transaction. Before version 3 a request does not identify a member."""
    commit = partial(
        call.session.commit_offsets_in_transaction,
        transactional_id=request.transactional_id,
        identity=_identity(request),
    )
    caller = Caller()
    if call.version >= 3:
        caller = caller_of(request, request.generation_id_or_member_epoch)
    return await commit_each(request, caller, commit, lambda e: refusal_code(e) or group_code(e))


async def end_txn(call: Call, request: Request) -> Response:
    """Commit or abort a transaction, and respond once the decision is durable."""
    end = call.session.end_kafka_transaction(
        request.transactional_id, _identity(request), commit=request.committed
    )
    return {"error_code": await _outcome(call, request.transactional_id, end)}


def _identity(request: Request) -> Identity:
    return Identity(request.producer_id, request.producer_epoch)


async def _outcome(call: Call, transactional_id: str, work: Awaitable[None]) -> ErrorCode:
    try:
        await work
    except ChronosError as error:
        return _code(call, transactional_id, error, knows_fenced=call.version >= 2)
    return ErrorCode.none


def _code(
    call: Call, transactional_id: str, error: ChronosError, *, knows_fenced: bool
) -> ErrorCode:
    """Translate an error, and log its reason, for which the responses have no field."""
    code = refusal_code(error, knows_fenced=knows_fenced) or transaction_code(error)
    if code is not ErrorCode.not_coordinator and call.state.take_log_turn():
        name = quoted(transactional_id)
        reason = printable(error.message)
        logger.info("refused a request of the Kafka transactional id %s: %s", name, reason)
    return code
