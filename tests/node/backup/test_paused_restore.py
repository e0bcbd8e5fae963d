"""A paused restore keeps its old events until it is resumed."""

from contextlib import asynccontextmanager

import pytest
import trio

from chronosdb.raft import PutClusterSettings
from tests.node.backup.support import restore, source
from tests.node.partition.support import DAY_MS

BRIEF = {"retention_ms": DAY_MS, "dedup_window_ms": DAY_MS}


@asynccontextmanager
async def old_backup(clock, *groups, paused=True):
    """Yield a node and its client, after the restore of a backup that is past its retention."""
    async with source(clock, 1, BRIEF, clock_trust_after_ms=0) as (node, db, vault):
        await db.publish("t", b"", message_id="old")
        await db.create_group("t", "held", mode="shared", start="latest")
        await db.pause_group("t", "held", reason="broken")
        for group in groups:
            await db.create_group("t", group, mode="shared", start="latest")
        await vault.create(db)
        await node.crash()
        await node.advance(30 * DAY_MS)
        await restore(node, vault, paused=paused)
        yield node, db


async def stored(node, db):
    """Return the ids that are left after retention has had ample time."""
    for _ in range(3):
        await node.advance(DAY_MS)
        await trio.sleep(15)
    return [event.message_id async for event in db.replay("t", by="published")]


async def paused_groups(db):
    return [group.name for group in await db.groups("t") if group.controls.paused]


async def notices(db):
    return [notice.kind for notice in (await db.cluster.status()).notices]


async def test_retention_deletes_an_old_backup_that_is_not_paused(clock):
    async with old_backup(clock, paused=False) as (node, db):
        assert await stored(node, db) == []


@pytest.mark.long
@pytest.mark.parametrize("groups", [(), ("a", "b")])
async def test_retention_waits_through_restarts_until_the_restore_is_resumed(clock, groups):
    async with old_backup(clock, *groups) as (node, db):
        assert await stored(node, db) == ["old"]
        await node.restart()
        assert await stored(node, db) == ["old"]
        assert "restore_paused" in await notices(db)

        assert await db.cluster.resume_restore() == len(groups)
        assert await paused_groups(db) == ["held"]
        assert await stored(node, db) == []
        assert "restore_paused" not in await notices(db)
        assert await db.cluster.resume_restore() == 0


async def test_retention_starts_again_with_the_last_group_that_is_resumed(clock):
    async with old_backup(clock, "a", "b") as (node, db):
        await db.resume_group("t", "a")
        assert await stored(node, db) == ["old"]
        await db.resume_group("t", "b")
        assert await stored(node, db) == []


async def test_retention_starts_again_with_the_last_group_that_is_deleted(clock):
    async with old_backup(clock, "a", "b") as (node, db):
        await db.resume_group("t", "a")
        await db.delete_group("t", "b")
        assert await stored(node, db) == []


async def test_the_pause_ends_with_the_topic_of_its_last_group(clock):
    async with old_backup(clock, "a") as (_, db):
        await db.delete_topic("t")
        assert "restore_paused" not in await notices(db)


async def test_resuming_a_group_that_the_restore_did_not_pause_leaves_retention_off(clock):
    async with old_backup(clock) as (node, db):
        await db.resume_group("t", "held")
        assert await stored(node, db) == ["old"]


async def test_settings_from_a_stale_view_do_not_pause_the_restore_again(clock):
    async with old_backup(clock) as (node, db):
        metadata = node.node.mode.metadata
        stale = metadata.view.settings
        await db.cluster.resume_restore()
        await metadata.submit(PutClusterSettings(stale))
        assert not metadata.view.is_restore_paused
