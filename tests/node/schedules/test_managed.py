"""Whoever changes a schedule that Django's workers manage is told that it will not last."""

import pytest

from chronosdb.node.schedules.schedules import DECLARED_BY
from tests.support.http_api import Api
from tests.support.in_process import broker


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
@pytest.mark.parametrize("is_managed", [True, False])
async def test_an_http_response_warns_only_of_a_managed_schedule(clock, method, is_managed):
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t")
        meta = {DECLARED_BY: "shop"} if is_managed else {}
        await db.schedules.put("s", "t", b"", cron="@daily", meta=meta)
        body = {"topic": "t", "cron": "@yearly", "payload": ""} if method == "PUT" else None
        response = await Api(node).send(method, "/schedules/s", json=body)
        assert response.is_success
        assert ("pause it instead" in response.headers.get("chronos-warning", "")) == is_managed
