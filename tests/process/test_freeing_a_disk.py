"""Retention on a real file system that is full, with large pending events in every segment."""

import os
import re
import shutil
from contextlib import suppress
from itertools import count

import pytest
import trio

from chronosdb.client import Overloaded, Timeout, connect
from tests.process.small_disk import MIB, small_disk
from tests.support.waiting import until

pytestmark = pytest.mark.long
FLAGS = ("--disk-reserve", "4MiB", "--segment-bytes", "8MiB")
PAYLOAD = os.urandom(100_000)


async def fill(node, every):
    """Publish until the disk is full, with one pending event in `every`."""
    async with connect(node.address, timeout=2) as db:
        for n in count():
            try:
                with suppress(Timeout):
                    await db.publish("t", PAYLOAD, after=0 if n % every else "365d")
            except Overloaded:
                return


async def missing_bytes(db):
    with trio.fail_after(60):
        while True:
            for one in (await db.cluster.status()).notices:
                if one.kind == "retention_blocked":
                    return int(re.search(r"lacks ([\d,]+)", one.message)[1].replace(",", ""))
            await trio.sleep(0.2)


@pytest.mark.parametrize("every", [4, 2], ids=["from inside", "with the bytes that status names"])
async def test_a_lower_retention_frees_it(start_node, tmp_path, every):
    with small_disk(tmp_path / "disk", 48 * MIB) as disk:
        (ballast := disk / "ballast").write_bytes(bytes(4 * MIB))
        node = await start_node(*FLAGS, data_dir=disk / "data")
        async with connect(node.address, timeout=60) as db:
            await db.create_topic("t")
            await fill(node, every)
            await trio.sleep(1)
            pending = await db.count_pending("t")
            await db.update_topic("t", retention_ms=1000, dedup_window_ms=1000)
            if every == 2:
                os.truncate(ballast, 4 * MIB - await missing_bytes(db) - 65536)
            await until(lambda: shutil.disk_usage(disk).free > 12 * MIB, 60)
            await db.publish("t", b"")
            payloads = [one.payload async for one in db.pending("t")]
            assert payloads.count(PAYLOAD) == pending
