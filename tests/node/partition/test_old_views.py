"""A checkpoint that an earlier version has left in an old form is rebuilt from the log."""

import msgspec
import pytest
import trio

from chronosdb.node.partition.views import id_catalog, timer_runs
from chronosdb.node.partition.views.state import _Meta
from tests.support.partition_log import FIRST

HALF_DONE = (b"", b"x")


def rewrite(key, kind, **fields):
    def change(store):
        value = msgspec.structs.replace(msgspec.msgpack.decode(store.get(key), type=kind), **fields)
        store.write([(key, msgspec.msgpack.encode(value))])

    return change


CHANGES = {
    "an older version": rewrite(b"meta", _Meta, version=12),
    "no outcomes": rewrite(b"meta", _Meta, outcomes_from=None),
    "only later outcomes": rewrite(b"meta", _Meta, outcomes_from=1),
    "half of the timers": rewrite(b"timer:runs", timer_runs.Catalog, converted=HALF_DONE),
    "half of the ids": rewrite(b"ids:", id_catalog.Catalog, legacy=HALF_DONE),
    "no counts": lambda store: store.write((), [b"timer:due:lsn"]),
}


async def restart_after(node, change):
    async with node.library() as db, db.consume("t", group="g") as events:
        await db.publish("t", b"", message_id="dead")
        await (await anext(events)).dead_letter()
        await db.publish("t", b"", message_id="later", after="1h")
        await trio.sleep(1)
    await node.stop()
    change(node.views.store.namespaced(FIRST.log_id))
    await node.start()


@pytest.mark.parametrize("form", CHANGES)
async def test_an_old_checkpoint_is_rebuilt(node, form, caplog):
    caplog.set_level("INFO")
    await restart_after(node, CHANGES[form])
    async with node.library() as db:
        assert await db.count_pending("t") == 1
        assert (await db.publish("t", b"", message_id="dead")).duplicate
        assert [one.state for one in (await db.story("t", "dead")).groups] == ["dead"]
    assert "partition t/0: rebuilt its state" in caplog.text


async def test_a_present_checkpoint_is_kept(node, caplog):
    caplog.set_level("INFO")
    await restart_after(node, lambda _store: None)
    async with node.library() as db:
        assert await db.count_pending("t") == 1
    assert "rebuilt" not in caplog.text
