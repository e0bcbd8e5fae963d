"""The authorization matrix over HTTP, and the other effects of authentication."""

import pytest
import trio

from chronosdb.node.frontends.http.endpoint import PREFIX
from chronosdb.node.frontends.http.routes import ENDPOINTS
from tests.support.http_api import Api, publish
from tests.support.secured import (
    ADMIN_TOKEN,
    check_matrix,
    secured_broker,
    secured_cluster,
    token_of,
)

EVENT = {"payload": ""}
SCHEDULE = {"topic": "t", "payload": "", "every": "1d"}
#: The permissions that each endpoint needs, and a valid body.
NEEDS = {
    "whoami": ("describe session", None),
    "get_cluster": ("describe cluster", None),
    "get_stats": ("describe cluster", None),
    "get_timeline": ("describe cluster", None),
    "get_history": ("describe cluster", None),
    "list_topics": ("describe session", None),
    "create_topic": ("administer topic", None),
    "get_topic": ("describe topic", None),
    "update_topic": ("administer topic", {"settings": {"max_attempts": 9}}),
    "delete_topic": ("administer topic", None),
    "split_topic": ("administer topic", {"partitions": 5}),
    "get_split": ("describe topic", None),
    "cancel_split": ("administer topic", None),
    "list_partitions": ("describe topic", None),
    "publish": ("publish topic", EVENT),
    "publish_batch": ("publish topic", {"events": [EVENT]}),
    "run_again": ("publish topic, read topic", {"message_id": "a", "partition": 0, "offset": 0}),
    "get_event": ("read topic", None),
    "cancel_event": ("change topic", None),
    "reschedule_event": ("change topic", {"at": "now"}),
    "get_event_by_query": ("read topic", None),
    "cancel_event_by_query": ("change topic", None),
    "reschedule_event_by_query": ("change topic", {"at": "now"}),
    "get_story": ("read topic", None),
    "list_group_events": ("read topic", None),
    "retry_now": ("change topic", {"all": True}),
    "erase_key": ("administer topic", {"key": "k"}),
    "describe_erasure": ("describe topic", None),
    "list_events": ("read topic", None),
    "count_events": ("read topic", None),
    "cancel_events": ("change topic", {"key": "k"}),
    "restore_events": ("change topic", {"since": "2020-01-01T00:00:00Z"}),
    "reschedule_events": ("change topic", {"key": "k", "at": "now"}),
    "replay": ("read topic", None),
    "pull": ("consume group", None),
    "ack": ("consume group", {"receipts": []}),
    "nack": ("consume group", {"receipts": []}),
    "report": ("consume group", {"receipts": [], "status": "failed"}),
    "set_progress": ("consume group", {"receipts": [], "progress": 1}),
    "release": ("consume group", {"receipts": []}),
    "claim": ("consume group", {"receipts": []}),
    "leave": (
        "consume group",
        {"worker": {"host": "h", "pid": 1, "member": "m"}, "serial": 1, "received": 0},
    ),
    "watch_leases": ("consume group", {"worker": {"host": "h", "pid": 1}}),
    "extend": ("consume group", {"receipts": [], "lease": 1}),
    "list_groups": ("describe topic", None),
    "get_group": ("describe group", None),
    "create_group": ("consume|administer group", None),
    "update_group": ("administer group", {"settings": {"max_attempts": 9}}),
    "pause_group": ("administer group", None),
    "resume_group": ("administer group", None),
    "list_webhooks": ("describe session", None),
    "create_webhook": ("administer group, consume group", {"url": "http://unlisted.example/"}),
    "get_webhook": ("describe group", None),
    "update_webhook": ("administer group, consume group", {"concurrency": 1}),
    "rotate_webhook": ("administer group, consume group", None),
    "delete_webhook": ("administer group", None),
    "reset_group": ("administer group", {"to": "latest"}),
    "evict_member": ("administer group", {"member": "x"}),
    "delete_group": ("administer group", None),
    "list_dead_letters": ("read topic", None),
    "list_causes": ("read topic", None),
    "list_tasks": ("read topic", None),
    "retry_dead_letters": ("read topic, change topic, publish topic", {"all": True}),
    "purge_dead_letters": ("read topic, change topic", {"all": True}),
    "list_schedules": ("read session", None),
    "put_schedule": ("administer topic, publish topic", SCHEDULE),
    "get_schedule": ("read schedule", None),
    "pause_schedule": ("administer schedule", None),
    "resume_schedule": ("administer schedule, publish schedule", None),
    "trigger_schedule": ("administer schedule, publish schedule", None),
    "delete_schedule": ("administer schedule", None),
}
BY_NAME = {endpoint.handler.__name__: endpoint for endpoint in ENDPOINTS}


async def status_of(api, name):
    path = BY_NAME[name].path.removeprefix(PREFIX).replace(":path", "")
    topic = "absent" if name == "delete_topic" else "t"
    path = path.format(topic=topic, group="g", name="s", message_id="a")
    path += "?message_id=a" if name.endswith(("_by_query", "_story")) else ""
    return (await api.send(BY_NAME[name].method, path, json=NEEDS[name][1])).status_code


@pytest.mark.long
@pytest.mark.parametrize(
    "start", [secured_broker, pytest.param(secured_cluster, marks=pytest.mark.soak)]
)
async def test_each_endpoint_needs_exactly_its_grants(autojump_clock, start):
    assert NEEDS.keys() == BY_NAME.keys()
    async with start(autojump_clock) as (nodes, admin):
        node = nodes if start is secured_broker else nodes["n2"]

        async def is_allowed(name, token):
            if name == "whoami":  # The first request of a new user.
                await Api(node, token=ADMIN_TOKEN).put("/schedules/s", **SCHEDULE)
                await trio.sleep(0.2)
            status = await status_of(Api(node, token=token), name)
            is_invalid = name in {"create_webhook", "split_topic"}
            assert status in {400 if is_invalid else 200, 204, 403, 404, 409}, name
            return status != 403

        await check_matrix(admin, [(name, row[0]) for name, row in NEEDS.items()], is_allowed)


@pytest.mark.long
async def test_only_whoami_works_without_a_token(autojump_clock):
    async with secured_broker(autojump_clock) as (node, _):
        for name in NEEDS:
            assert await status_of(Api(node), name) == (200 if name == "whoami" else 401)
            assert await status_of(Api(node, token="wrong"), name) == 401
        for token, user in ((None, None), (ADMIN_TOKEN, "admin")):
            identity = await Api(node, token=token).get("/whoami")
            assert identity["login_required"] is True
            assert identity["user"] == user


async def test_a_grant_covers_only_its_group_and_verb(autojump_clock):
    async with secured_broker(autojump_clock) as (node, admin):
        api = Api(node, token=await token_of(admin, "app", "consume:t/g", "publish:t"))
        await publish(api, 1)
        [event] = (await api.post("/topics/t/groups/g/pull"))["events"]
        await api.post("/topics/t/groups/g/ack", 204, receipts=[event["receipt"]])
        assert (await api.post("/topics/t/groups/h/pull", 403))["details"]["needs"] == "consume:t/h"
        await api.post("/topics/t/events?replace=true", 403, message_id="e0", payload="")


async def test_a_revocation_ends_a_long_poll(autojump_clock):
    async with secured_broker(autojump_clock) as (node, admin), trio.open_nursery() as nursery:
        api = Api(node, token=await token_of(admin, "app", "consume:t"))
        nursery.start_soon(lambda: api.post("/topics/t/groups/g/pull", 401, wait=60))
        await trio.sleep(1)
        await admin.auth.delete_user("app")
        await admin.publish("t", "secret", after=1)


async def test_a_user_over_its_publish_rate_is_told_to_wait(autojump_clock):
    async with secured_broker(autojump_clock) as (node, admin):
        token = await token_of(admin, "app", "publish:t", publish_rate=5, max_connections=1)
        await publish(api := Api(node, token=token), 10)
        await api.post("/topics/t/events", 429, payload="")
        await trio.sleep(2)
        await api.post("/topics/t/events", payload="")
