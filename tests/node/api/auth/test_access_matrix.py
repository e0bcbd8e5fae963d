"""Every request against every verb. `test_authorization.py` checks that no row is missing."""

from contextlib import suppress

import pytest
from msgspec.structs import astuple

from chronosdb.node.api.access import ANONYMOUS, Credentials
from chronosdb.node.api.operation import OPERATIONS
from chronosdb.wire import messages as m
from chronosdb.wire.errors import AuthError, ChronosError
from tests.node.api.test_authorization import BATCH, REQUESTS, SPEC, SUBSCRIPTION
from tests.support.secured import ADMIN_TOKEN, check_matrix, secured_broker, secured_cluster


def test_every_operation_has_a_row_with_its_verb():
    rows = {(type(request), needs.split()[0]) for request, needs in REQUESTS}
    answered = [o for o in OPERATIONS.values() if "request" in o.schema.__struct_fields__]
    assert {(o.schema, o.action.value) for o in answered} == rows


async def test_native_requests(autojump_clock):
    async with secured_broker(autojump_clock) as (node, admin):
        setup = await node.node.service.login(Credentials(ADMIN_TOKEN))

        async def is_allowed(request, token):
            if "s" not in node.node.mode.metadata.view.schedules:  # An earlier row deleted it.
                await setup.create_topic("idle", 1, {})
                await setup.put_schedule("s", spec=SPEC, paused=True)
            client = node.client()
            await client.connect(token)
            if getattr(request, "subscription", None) == SUBSCRIPTION:
                with suppress(AuthError):
                    await client.call(m.Subscribe, SUBSCRIPTION, "t", "g", "shared", "earliest", 1)
            try:
                await client.call(type(request), *astuple(request)[1:])
            except ChronosError as error:
                return not (isinstance(error, AuthError) or "no subscription" in error.message)
            finally:
                await client.close()
            return True

        await check_matrix(admin, REQUESTS, is_allowed)


async def test_forwarded_requests(autojump_clock):
    rows = [
        (lambda s: s.publish("t", 0, BATCH), "publish topic t"),
        (lambda s: s.get("t", 0, b"a"), "read topic t"),
        (lambda s: s.cancel("t", 0, b"a"), "change topic t"),
        (lambda s: s.reschedule("t", 0, b"a", 1), "change topic t"),
    ]
    async with secured_cluster(autojump_clock) as (nodes, admin):
        leader = (await nodes.wait_for_leaders()).leaders[0]
        service = next(n for n in nodes.running if n.name != leader).node.service

        async def is_allowed(request, token):
            try:
                await request(await service.login(Credentials(token)))
            except AuthError:
                return False
            return True

        await check_matrix(admin, rows, is_allowed)


async def test_a_session_without_a_login_is_denied(autojump_clock):
    async with secured_broker(autojump_clock) as (node, _):
        with pytest.raises(AuthError, match="requires authentication"):
            await node.node.service.session(ANONYMOUS).list_topics()
