"""What the commands share that work on the data directory of a stopped node."""

from collections.abc import Iterator
from contextlib import contextmanager

import click

from chronosdb.client.cli.exits import Exit, Failure
from chronosdb.node.backup.errors import BackupError
from chronosdb.node.configuration.config import SETTINGS, ConfigError
from chronosdb.node.configuration.setting_sources import flag_options
from chronosdb.raft import RaftError
from chronosdb.wal import WalError
from chronosdb.wal.disk import full_disk_is_clean


def node_options(*listed: str) -> list[click.Option]:
    """Return every flag of chronos-node. The help shows only the `listed` settings."""
    options = flag_options(SETTINGS)
    for option in options:
        option.hidden = option.name not in listed
    return options


@contextmanager
def reported(directory: str) -> Iterator[None]:
    """Turn expected backup, storage and configuration errors into CLI error messages."""
    try:
        with full_disk_is_clean(f"write to {directory}"):
            yield
    except ConfigError as error:
        raise Failure("; ".join(error.problems), Exit.USAGE) from error
    except (BackupError, RaftError, WalError) as error:
        raise Failure(str(error)) from error
