"""Until an upgrade is finalized, tasks work as in the previous release."""

import pytest
import trio

from tests.support.feature_levels import NAMES, mixed


@pytest.mark.long
@pytest.mark.parametrize("old", [NAMES, ()], ids=["old nodes", "not finalized"])
async def test_jobs_are_sent_followed_and_cancelled(autojump_clock, jobs, old):
    @jobs.task
    async def double(number: int) -> int:
        return 2 * number

    async with mixed(autojump_clock, old) as nodes, nodes.library() as db, jobs.running(db):
        job = await double.using(message_id="a", after=5).send(1)
        assert await job.cancel()
        assert (await job.status()).state == "cancelled"
        assert await (await double.using(message_id="b").send(1)).result() == 2
        assert (await double.using(message_id="b").send(1)).duplicate
        for n, options in enumerate([{"replace": True}, {"if_pending": "keep"}], 2):
            await trio.sleep(1)
            assert await (await double.using(message_id="b", **options).send(n)).result() == 2 * n
            await trio.sleep(1)
            async with db.transaction() as tx:
                job = double.using(message_id="b", **options).send_in(tx, n + 2)
                other = double.using(message_id=f"c{n}").send_in(tx, n)
            assert await job.result() == 2 * n + 4
            assert await other.result() == 2 * n


@pytest.mark.long
async def test_a_publish_that_stores_nothing_is_only_logged(autojump_clock, caplog):
    async with mixed(autojump_clock, ()) as nodes, nodes.library() as db:
        await db.create_topic("t")
        await db.publish("t", b"", message_id="a")
        async with db.transaction() as tx:
            tx.publish("t", b"", message_id="a")
    assert "which stores nothing" in caplog.text
