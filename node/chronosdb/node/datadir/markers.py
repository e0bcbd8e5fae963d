"""Marker files that keep a node from starting on a half-restored or half-recovered directory."""

from dataclasses import dataclass
from typing import Final

from chronosdb.node.configuration.settings import ConfigError
from chronosdb.wal import Disk
from chronosdb.wal.layout import join


@dataclass(frozen=True, slots=True)
class Marker:
    """An empty file that exists while a restore or recovery is changing a data directory."""

    name: str
    command: str

    def set(self, disk: Disk, data_dir: str) -> None:
        """Durably create the marker file, which shows that a restore or recovery is under way."""
        disk.open(join(data_dir, self.name), create=True).close()
        disk.fsync_dir(data_dir)

    def clear(self, disk: Disk, data_dir: str) -> None:
        """Remove the marker durably, after the other changes to the directory."""
        disk.fsync_dir(data_dir)
        disk.unlink(join(data_dir, self.name))
        disk.fsync_dir(data_dir)

    def check(self, disk: Disk, data_dir: str) -> None:
        """Raise ConfigError if an unfinished restore or recovery has left this marker file."""
        if disk.exists(join(data_dir, self.name)):
            raise ConfigError([f"`{self.command}` did not finish in {data_dir}: run it again"])


RESTORING: Final = Marker("restore.incomplete", "chronos backup restore")
RECOVERING: Final = Marker("recover.incomplete", "chronos cluster recover")


def check_complete(disk: Disk, data_dir: str) -> None:
    """Raise ConfigError if a restore or a recovery of this directory was interrupted."""
    RESTORING.check(disk, data_dir)
    RECOVERING.check(disk, data_dir)
