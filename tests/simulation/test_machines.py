"""Simulated disks after a kill or power cut, and simulated wall clocks."""

import pytest

from chronosdb.testing.memory_disk import MemoryDisk, PowerCut
from tests.simulation.leaping_clock import LeapingClock
from tests.simulation.trace import Trace
from tests.simulation.wall_clock import DriftingWall


def test_a_kill_keeps_unsynced_writes_and_invalidates_handles() -> None:
    """The page cache outlives the process, and its file lock is released."""
    disk = MemoryDisk()
    disk.lock("/lock")
    file = disk.open("/f", create=True)
    file.pwrite([b"unsynced"], 0)
    disk.abandon()
    assert disk.read_file("/f") == b"unsynced"
    with pytest.raises(PowerCut):
        file.pwrite([b"more"], 8)
    disk.lock("/lock").release()


def test_a_power_cut_after_a_kill_loses_unsynced_writes() -> None:
    disk = MemoryDisk()
    file = disk.open("/f", create=True)
    file.pwrite([b"synced"], 0)
    file.fdatasync()
    disk.fsync_dir("/")
    file.pwrite([b"and more"], 6)
    disk.abandon()
    disk.crash()
    assert disk.read_file("/f") == b"synced"


def test_wall_clock_drift_and_steps_accumulate() -> None:
    clock = LeapingClock()
    wall = DriftingWall(clock, Trace(clock.current_time), "a", start_ms=1000)
    wall.set(drift_ppm=500_000)
    clock.deadline_to_sleep_time(2)
    assert wall() == 4_000_000_000
    wall.set(step_ms=-3000)
    assert wall() == 1_000_000_000
    clock.deadline_to_sleep_time(4)
    assert wall() == 3_000_000_000
