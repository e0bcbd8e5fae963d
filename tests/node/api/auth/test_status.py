"""The cluster's status names only the groups that its reader may describe."""

import pytest
import trio

from tests.support.secured import secured_broker, token_of


@pytest.mark.parametrize(("group", "is_named"), [("payroll", True), ("billing", False)])
async def test_a_problem_names_its_group_only_to_a_user_with_a_grant(
    autojump_clock, monkeypatch, group, is_named
):
    async with secured_broker(autojump_clock) as (node, admin):
        token = await token_of(admin, "ann", f"consume:t/{group}")
        await admin.publish("t", b"")
        [partition] = node.node.mode.partition_manager.open_partitions()
        monkeypatch.setattr(partition.deliveries, "exhausted_groups", lambda: ["payroll"])
        await trio.sleep(10)
        async with node.library(token=token) as db:
            [problem] = (await db.cluster.status()).problems
        assert problem.kind == "look_ahead_full"
        assert ("payroll" in repr(problem)) == is_named
