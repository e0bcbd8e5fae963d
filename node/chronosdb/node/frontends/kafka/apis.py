"""The supported Kafka APIs. Both dispatch and the ApiVersions response come from this list."""

from chronosdb.node.frontends.kafka import (
    config_admin,
    fetch,
    group_admin,
    group_offsets,
    groups,
    log_admin,
    metadata,
    produce,
    topic_admin,
    transactions,
)
from chronosdb.node.frontends.kafka.call import Api, Call, Pipelined
from chronosdb.node.frontends.kafka.schema import API_KEYS, ErrorCode, Request, Response


def declare_apis() -> dict[int, Api]:
    """Return one node's APIs by key."""

    async def api_versions(_call: Call, _request: Request) -> Response:
        return {"api_keys": ranges}

    apis = [
        Api("api_versions", 0, 4, api_versions, needs_login=False),
        Api("sasl_handshake", 0, 1, _sasl_handshake, needs_login=False),
        Api("sasl_authenticate", 0, 2, _sasl_authenticate, needs_login=False),
        Api("metadata", 0, 12, metadata.metadata),
        Api("describe_cluster", 0, 1, metadata.describe_cluster),
        Api("describe_topic_partitions", 0, 0, metadata.describe_topic_partitions),
        Api("list_partition_reassignments", 0, 0, metadata.list_partition_reassignments),
        # As in Kafka 4, versions 0 to 2 are listed but refused. Otherwise older releases of
        # librdkafka silently stop compressing.
        Api("produce", 0, 11, Pipelined(produce.produce)),
        Api("init_producer_id", 0, 4, transactions.init_producer_id),
        Api("add_partitions_to_txn", 0, 3, transactions.add_partitions_to_txn),
        Api("add_offsets_to_txn", 0, 3, transactions.add_offsets_to_txn),
        Api("txn_offset_commit", 0, 3, transactions.txn_offset_commit),
        Api("end_txn", 0, 3, transactions.end_txn),
        Api("fetch", 4, 17, fetch.fetch),
        Api("list_offsets", 1, 10, fetch.list_offsets),
        Api("offset_for_leader_epoch", 2, 4, fetch.offset_for_leader_epoch),
        Api("find_coordinator", 0, 4, groups.find_coordinator),
        Api("join_group", 0, 9, groups.join_group),
        Api("sync_group", 0, 5, groups.sync_group),
        Api("heartbeat", 0, 4, groups.heartbeat),
        Api("leave_group", 0, 5, groups.leave_group),
        # Listed in order to be refused: otherwise librdkafka waits without reporting an error.
        Api("consumer_group_heartbeat", 0, 1, _classic_groups_only),
        Api("offset_commit", 2, 8, group_offsets.offset_commit),
        Api("offset_fetch", 1, 8, group_offsets.offset_fetch),
        Api("offset_delete", 0, 0, group_offsets.offset_delete),
        Api("list_groups", 0, 5, group_admin.list_groups),
        Api("describe_groups", 0, 5, group_admin.describe_groups),
        Api("delete_groups", 0, 2, group_admin.delete_groups),
        Api("create_topics", 2, 7, topic_admin.create_topics),
        Api("delete_topics", 1, 6, topic_admin.delete_topics),
        Api("create_partitions", 0, 3, topic_admin.create_partitions),
        Api("describe_configs", 1, 4, config_admin.describe_configs),
        Api("alter_configs", 0, 2, config_admin.alter_configs),
        Api("incremental_alter_configs", 0, 1, config_admin.incremental_alter_configs),
        Api("delete_records", 0, 2, log_admin.delete_records),
        Api("describe_log_dirs", 1, 4, log_admin.describe_log_dirs),
    ]
    by_key = {API_KEYS[api.name]: api for api in apis}
    ranges = [
        {"api_key": key, "min_version": api.min_version, "max_version": api.max_version}
        for key, api in sorted(by_key.items())
    ]
    return by_key


async def _sasl_handshake(call: Call, request: Request) -> Response:
    return call.login.handshake(call.version, request.mechanism)


async def _sasl_authenticate(call: Call, request: Request) -> Response:
    return await call.login.authenticate(request.auth_bytes)


async def _classic_groups_only(_call: Call, _request: Request) -> Response:
    message = "ChronosDB supports only the classic group protocol; set group.protocol=classic"
    return {"error_code": ErrorCode.unsupported_version, "error_message": message}
