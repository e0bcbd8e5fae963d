"""Cuts the log of a quiet standalone node, which must then refuse to start (guarantee I14)."""

from chronosdb.node.integrity.standalone import StandaloneGuard
from chronosdb.testing.machine import DATA_DIR
from chronosdb.testing.random_source import Random
from chronosdb.wal import DataDir, LogCorrupt
from tests.simulation.supervisor import Supervisor
from tests.simulation.world import World
from tests.support.data_loss import segment_files, truncate_logs


async def shorten_log(world: World, supervisor: Supervisor, random: Random) -> None:
    """Cut the logs while the node is down. If it refuses to start, put the files back."""
    computer = supervisor.computer
    data_dir = DataDir(DATA_DIR)
    disk = computer.disk
    async with supervisor.process:
        await supervisor.examine()
        if supervisor.was_full or supervisor.excused:  # The watermarks may not have been written.
            return
        await supervisor.kill()
        # Half a minute without writes also leaves the records in their logs alone.
        StandaloneGuard(disk, data_dir).replay_journal()
        files = {path: disk.read_file(path) for path in segment_files(disk, data_dir.partitions)}
        truncate_logs(disk, random.random(), data_dir.partitions)
        cut = {path: data for path, data in files.items() if disk.read_file(path) != data}
        if random.random() < 0.3:
            computer.views.discard()
        if not await supervisor.try_start(LogCorrupt):
            world.trace.fault("I14 checked")
            capacity, disk.capacity = disk.capacity, 1 << 40
            for path, data in cut.items():
                if disk.exists(path.rpartition("/")[0]):  # The start removes deleted topics.
                    disk.write_file_atomic(path, data)
            disk.capacity = capacity
        await supervisor.kill()  # This checks that the logs hold all that was acknowledged.
        await supervisor.start()
