"""A node with a full disk yields leadership until it has space again."""

import trio

from chronosdb.node.controller.disk_space import DiskSpaceMonitor
from chronosdb.testing.memory_disk import MemoryDisk


async def test_a_full_disk_yields_leadership_with_hysteresis(clock):  # noqa: ARG001
    disk = MemoryDisk(10_000)
    said = list[bool]()
    disk.mkdir("/d")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(DiskSpaceMonitor(disk, "/d", 4000, said.append).run)
        for capacity, expected in (
            (4251, []),
            (4250, [True]),
            (4900, [True]),
            (5001, [True, False]),
        ):
            disk.capacity = capacity
            await trio.sleep(2.5)
            assert said == expected
        nursery.cancel_scope.cancel()


async def test_no_disk_counts_as_full_without_a_reserve(clock):  # noqa: ARG001
    disk = MemoryDisk(0)
    said = list[bool]()
    disk.mkdir("/d")
    with trio.move_on_after(5):
        await DiskSpaceMonitor(disk, "/d", 0, said.append).run()
    assert said == []
