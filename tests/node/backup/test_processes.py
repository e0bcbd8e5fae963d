"""The commands against real processes. `python -m tests.node.backup.drill` adds clusters and kill -9."""

import pytest

from tests.node.backup.drill import BATCH, backup_and_restore
from tests.process.harness import NodeProcess, chronos, client


@pytest.mark.soak
async def test_a_backup_taken_under_load_restores_event_by_event(tmp_path):
    report = await backup_and_restore(tmp_path, "node", "node", faults=False)
    assert report["events_checked"] >= 3 * BATCH


@pytest.mark.long
async def test_recover_leaves_a_foreign_directory_alone(tmp_path):
    done = await chronos("cluster", "recover", "--data-dir", str(tmp_path), "--yes")
    assert done.code == 1
    assert "not the data directory of a cluster member" in done.err
    assert list(tmp_path.iterdir()) == []


@pytest.mark.soak
async def test_one_command_resumes_a_paused_restore(tmp_path):
    vault = str(tmp_path / "vault")
    old = NodeProcess(tmp_path / "old", tmp_path / "old.log", ("--http", "off"))
    new = NodeProcess(tmp_path / "new", tmp_path / "new.log", ("--http", "off"))
    try:
        await old.start()
        async with client(old) as db:
            await db.create_topic("t")
            await db.create_group("t", "g", mode="shared")
            await db.publish("t", b"", message_id="a")
        assert (await chronos("backup", "create", vault, node=old)).code == 0
        done = await chronos("backup", "restore", vault, f"--data-dir={new.data_dir}", "--paused")
        assert "chronos backup resume" in done.err
        await new.start()
        async with client(new) as db:
            assert [one.kind for one in (await db.cluster.status()).notices] == ["restore_paused"]
            done = await chronos("backup", "resume", node=new)
            assert done.out == "resumed 1 group; retention is on\n"
            async with db.consume("t", group="g", mode="shared") as events:
                assert (await anext(events)).message_id == "a"
            assert (await db.cluster.status()).notices == []
    finally:
        await old.kill()
        await new.kill()
