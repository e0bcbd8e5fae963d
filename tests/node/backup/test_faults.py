"""Damaged backups, occupied directories, power cuts and full disks."""

import errno
from contextlib import suppress
from itertools import count
from random import Random

import pytest

from chronosdb.node.backup import create
from chronosdb.node.backup.errors import BackupError
from chronosdb.node.backup.verify import verify_backups
from chronosdb.node.configuration.config import ConfigError
from chronosdb.node.datadir.markers import RESTORING
from chronosdb.testing.machine import DATA_DIR
from chronosdb.testing.memory_disk import MemoryDisk
from chronosdb.wal import DiskFull
from tests.node.backup.support import Vault, files, pending, publish, source
from tests.support.in_process import broker

pytestmark = pytest.mark.usefixtures("segment_kind")

FAULTS = {
    "power cut": lambda disk, n: disk.cut_power_at(n),
    "full disk": lambda disk, n: disk.fail_at(n, errno.ENOSPC),
}
DAMAGE = {
    "overwritten": lambda disk, path: disk.damage(path, disk.size(path) // 2, b"~"),
    "shortened": lambda disk, path: disk.resize(path, disk.size(path) - 1),
    "deleted": lambda disk, path: disk.unlink(path),
}


@pytest.mark.parametrize("damage", DAMAGE)
async def test_damage_to_any_file_is_named_and_the_next_backup_is_intact(autojump_clock, damage):
    async with source(autojump_clock) as (_, db, vault):
        await publish(db, "a")
        await vault.create(db)
        intact = vault.disk
        for path in set(intact.files()) - {"/backup/backup.lock"}:
            vault.disk = intact.copy()
            target = Vault()
            DAMAGE[damage](vault.disk, path)
            with pytest.raises(BackupError, match=path):
                raise verify_backups(vault.repository)[1][0]
            with pytest.raises(BackupError, match=path):
                vault.restore(target)
            assert set(target.disk.files()) <= {f"{DATA_DIR}/lock"}
            number = (await vault.create(db)).manifest.number
            assert verify_backups(vault.repository, number) == {number: []}


async def test_restore_never_overwrites_data(autojump_clock):
    async with source(autojump_clock) as (node, db, vault):
        await vault.create(db)
        await publish(db, "a")
    before = files(node.disk)
    with pytest.raises(BackupError, match="never overwrites"):
        vault.restore(node)
    assert files(node.disk) == before


async def test_create_refuses_a_directory_with_other_files(autojump_clock):
    async with source(autojump_clock) as (_, db, vault):
        vault.disk.mkdir("/backup")
        vault.disk.write_file_atomic("/backup/notes", b"mine")
        with pytest.raises(BackupError, match="not empty"):
            await vault.create(db)
        assert files(vault.disk) == {"/backup/notes": b"mine"}


@pytest.mark.long
@pytest.mark.parametrize("fault", FAULTS)
async def test_create_survives_a_fault_at_every_disk_call(autojump_clock, fault):
    async with source(autojump_clock, 1) as (_, db, vault):
        await publish(db, "a")
        await vault.create(db)
        await publish(db, "b")
        first = vault.disk
        for n in count(1):
            vault.disk = first.copy()
            FAULTS[fault](vault.disk, n)
            with suppress(OSError, DiskFull):
                await vault.create(db, keep=1)
            if vault.disk.armed:
                break
            vault.disk.crash(Random(n))
            assert not any(verify_backups(vault.repository).values())
            assert (await vault.create(db, keep=1)).manifest.logs[0].end.offset == 20
            assert not any(verify_backups(vault.repository).values())
        assert n > 20


async def test_a_backup_that_does_not_fit_gives_its_space_back(autojump_clock):
    async with source(autojump_clock) as (_, db, vault):
        vault.disk = MemoryDisk(capacity=90_000)
        await vault.create(db)
        before = files(vault.disk)
        await publish(db, "a", 100, size=1000)
        with pytest.raises(DiskFull):
            await vault.create(db)
        assert files(vault.disk) == before


async def test_an_interrupted_backup_resumes(autojump_clock, monkeypatch):
    monkeypatch.setattr(create, "_RESUME_BYTES", 1)
    async with source(autojump_clock) as (_, db, vault):

        async def fail():
            vault.disk.cut_power_at(1)

        await publish(db, "a")
        with pytest.raises(OSError, match="power"):
            await vault.create(db, before=("read", 2, fail))
        vault.disk.crash()
        done = await vault.create(db)
        assert done.copied_bytes == done.manifest.logs[1].end.lsn


@pytest.mark.long
@pytest.mark.parametrize("fault", FAULTS)
async def test_a_node_never_starts_on_half_a_restore(autojump_clock, fault):
    async with source(autojump_clock, 1) as (_, db, vault):
        await publish(db, "a")
        await vault.create(db)
        expected = await pending(db)
    for n in count(1, 3):
        async with broker(autojump_clock, start=False) as node:
            FAULTS[fault](node.disk, n)
            with suppress(OSError, DiskFull):
                vault.restore(node)
            finished = node.disk.armed
            node.disk.crash(None if finished else Random(n))
            if node.disk.exists(f"{DATA_DIR}/{RESTORING.name}"):
                assert not finished
                with pytest.raises(ConfigError, match="run it again"):
                    await node.start()
                vault.restore(node)
            elif not node.disk.exists(f"{DATA_DIR}/identity"):
                vault.restore(node)
            await node.start()
            async with node.library() as new:
                assert await pending(new) == expected
        if finished:
            break
    assert n > 20
