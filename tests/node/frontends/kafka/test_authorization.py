"""Every Kafka API needs a login and the right grants."""

from contextlib import asynccontextmanager
from datetime import timedelta

import pytest

from chronosdb.node.frontends.kafka.apis import declare_apis
from chronosdb.node.frontends.kafka.schema import ErrorCode
from tests.support.kafka import LISTEN, RawKafka, produce_fields, record_batch
from tests.support.kafka_member import Member, join_fields
from tests.support.kafka_producer import Producer
from tests.support.secured import ADMIN_TOKEN, GRANT_SETS, secured_broker, token_of

APIS = {api.name: api for api in declare_apis().values()}
BEFORE_LOGIN = {"api_versions", "sasl_handshake", "sasl_authenticate"}
#: These reveal only addresses, or return a filtered list.
ANY_USER = {
    "describe_cluster",
    "find_coordinator",
    "list_groups",
    "describe_log_dirs",
    "list_partition_reassignments",
}
ALWAYS_REFUSED = {"consumer_group_heartbeat"}

ANY_VERB = "publish consume read change administer describe operate"
#: Partition 0 of topic "t", in the field names of all APIs.
TOPICS = {"topics": [{"name": "t", "topic": "t", "partitions": [{}], "partition_indexes": [0]}]}
STRANGER = {"group_id": "g", "member_id": "stranger"}
NEW_TOPIC = {"name": "new", "num_partitions": 1, "replication_factor": 1}
CONFIGS = {"resources": [{"resource_type": 2, "resource_name": "t"}]}
TRANSACTION = {"transactional_id": "tx", "transaction_timeout": timedelta(seconds=1)}
ADDED = {
    "v3_and_below_transactional_id": "tx",
    "v3_and_below_topics": [{"name": "t", "partitions": [0]}],
}
#: For each API: a version, a request, and the verbs that each suffice for it.
REQUESTS = {
    "metadata": (12, TOPICS, ANY_VERB),
    "describe_topic_partitions": (0, TOPICS, ANY_VERB),
    "produce": (9, produce_fields(record_batch((0, None, b"", []))), "publish"),
    "init_producer_id": (4, TRANSACTION, "publish"),
    "add_partitions_to_txn": (3, ADDED, "publish"),
    "add_offsets_to_txn": (3, TRANSACTION | STRANGER, "publish"),
    "txn_offset_commit": (3, TRANSACTION | STRANGER | TOPICS, "consume"),
    "end_txn": (3, TRANSACTION, "publish"),
    "fetch": (12, TOPICS, "read consume"),
    "list_offsets": (5, TOPICS, ANY_VERB),
    "offset_for_leader_epoch": (4, TOPICS, ANY_VERB),
    "join_group": (9, {"group_id": "new"} | join_fields(), "consume"),
    "sync_group": (5, STRANGER, "consume"),
    "heartbeat": (4, STRANGER, "consume"),
    "leave_group": (5, STRANGER | {"members": [STRANGER]}, "consume"),
    "offset_commit": (8, STRANGER | TOPICS, "consume"),
    "offset_fetch": (7, STRANGER | TOPICS, ANY_VERB),
    "offset_delete": (0, STRANGER | TOPICS, "administer"),
    "describe_groups": (5, {"groups": ["g"]}, ANY_VERB),
    "delete_groups": (2, {"groups_names": ["idle"]}, "administer"),
    "create_topics": (7, {"topics": [NEW_TOPIC]}, "administer"),
    "delete_topics": (5, {"topic_names": ["new"]}, "administer"),
    "describe_configs": (4, CONFIGS, ANY_VERB),
    "alter_configs": (2, CONFIGS | {"validate_only": True}, "administer"),
    "incremental_alter_configs": (1, CONFIGS, "administer"),
    "create_partitions": (3, TOPICS, ANY_VERB),
    "delete_records": (2, TOPICS, "administer"),
}


@asynccontextmanager
async def active_group(clock):
    """Run a secured node on which group "g" consumes "t"; yield its member and a login function."""
    async with secured_broker(clock, kafka_listen=LISTEN) as (node, admin):

        async def user(name, *grants):
            raw = await RawKafka.connect(node)
            token = ADMIN_TOKEN if name == "admin" else await token_of(admin, name, *grants)
            assert not (await raw.login(name, token)).error_code
            return raw

        member = Member(await user("admin"))
        await member.commit(0)
        await member.join()
        await member.sync(member)
        yield member, user


def test_every_api_has_a_row():
    assert BEFORE_LOGIN | ANY_USER | ALWAYS_REFUSED | REQUESTS.keys() == APIS.keys()


@pytest.mark.long
async def test_a_request_before_the_login_closes_the_connection(clock):
    async with secured_broker(clock, kafka_listen=LISTEN) as (node, _):
        for name in sorted(APIS.keys() - BEFORE_LOGIN):
            raw = await RawKafka.connect(node)
            with pytest.raises(EOFError):
                await raw.request(name, APIS[name].max_version)


@pytest.mark.long
async def test_every_api_with_every_set_of_grants(clock):
    async with active_group(clock) as (member, user):
        for number, grants in enumerate(GRANT_SETS):
            await member.raw.request("offset_commit", 8, group_id="idle", **TOPICS)
            assert await member.heartbeat() is ErrorCode.none
            raw = await user(f"user-{number}", *grants)
            for name, (version, fields, verbs) in REQUESTS.items():
                sufficient = {"role:admin", *(f"{verb}:*" for verb in verbs.split())}
                if fields.keys() & TRANSACTION.keys() and verbs == "publish":
                    sufficient.add("publish:elsewhere*")  # Any topic will do.
                response = repr(await raw.request(name, version, **fields))
                # An idle group does not exist for a user who may see none of its topics.
                denied = "authorization_failed" in response or "group_id_not_found" in response
                assert denied == sufficient.isdisjoint(grants), (grants, response)


async def test_a_transactional_id_is_private_and_adds_no_access(clock):
    async with active_group(clock) as (_, user):
        owner = Producer(await user("a", "publish:t"))
        other = Producer(await user("b", "publish:x"))
        await owner.init()
        await owner.write(b"mine")
        other.id = owner.id
        other.epoch = owner.epoch
        assert await other.end(commit=False) is ErrorCode.invalid_producer_id_mapping
        assert not await other.init()
        assert await other.send(b"theirs") is ErrorCode.topic_authorization_failed
        assert not await owner.end()


async def test_a_grant_for_one_group_covers_no_other(clock):
    async with active_group(clock) as (_, user):
        member = Member(await user("u", "consume:t/mine"))
        assert await member.commit(1) is ErrorCode.group_authorization_failed
        assert await member.committed() is ErrorCode.group_authorization_failed
        assert (await member.join()).error_code is ErrorCode.group_authorization_failed
        assert (await member.join(group_id="mine")).error_code is ErrorCode.none
        listed = await member.raw.request("list_groups", 5)
        assert [group.group_id for group in listed.groups] == ["mine"]


async def test_a_user_cannot_join_a_group_that_consumes_other_topics(clock):
    async with active_group(clock) as (member, user):
        outsider = Member(await user("u", "consume:own"))
        for fields in (join_fields("own"), {"group_id": "new", "protocol_type": "connect"}):
            joined = await outsider.join(**fields)
            assert joined.error_code is ErrorCode.group_authorization_failed
        assert await member.heartbeat() is ErrorCode.none


async def test_a_prefix_grant_covers_group_ids_that_are_no_names(clock):
    async with active_group(clock) as (_, user):
        member = Member(await user("u", "consume:t/my_team-*"))
        for group_id in ("my_team-a:b", "my_team-" + "x" * 300):
            assert (await member.join(group_id=group_id, member_id="")).error_code is ErrorCode.none
        refused = await member.join(group_id="my_team:a", member_id="")
        assert refused.error_code is ErrorCode.group_authorization_failed


async def test_first_use_and_log_sizes_follow_the_grants(clock):
    async with active_group(clock) as (_, user):
        raw = await user("u", "administer:mine", "publish:other")
        topics = [{"name": name} for name in ("mine", "other", "hidden")]
        reply = await raw.request("metadata", 12, topics=topics, allow_auto_topic_creation=True)
        assert [topic.error_code.name for topic in reply.topics] == [
            "none",
            "unknown_topic_or_partition",
            "topic_authorization_failed",
        ]
        [directory] = (await raw.request("describe_log_dirs", 4, topics=None)).results
        assert [topic.name for topic in directory.topics] == ["mine"]
