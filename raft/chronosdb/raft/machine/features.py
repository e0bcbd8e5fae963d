"""Feature levels: the formats that every node of a cluster can read.

A replica skips a command that it cannot decode, so sending a new command to an older node would
make replicas diverge. Every new command, log record kind and peer message therefore belongs to a
level, and is written only once the cluster has reached it. A released level never changes.

Only the levels of this release and of the previous one are served. `former_levels.py` has what the
replay of older journals needs.
"""

from collections.abc import Mapping
from enum import IntEnum
from typing import Final

from chronosdb.raft.machine import commands
from chronosdb.raft.machine.settings import FOLLOWS_SETTING, LOGINS_SETTING
from chronosdb.wire import topic_settings


class FeatureLevel(IntEnum):
    """A cluster-wide format version. Each release that adds a data format adds a level."""

    #: Version 0.12.0.
    V9 = 9
    #: Version 0.13.0.
    V10 = 10


#: The highest level that this version supports.
LATEST_LEVEL: Final = max(FeatureLevel)
#: No partition opens below this level, and no peer that supports less may connect.
OLDEST_LEVEL: Final = min(FeatureLevel)
#: The cluster setting that stores the level. Every version can read it.
LEVEL_SETTING: Final = "feature_level"

#: The commands that were added after `OLDEST_LEVEL`.
COMMAND_LEVELS: Final[Mapping[type[commands.Command], FeatureLevel]] = {}


def required_level(command: commands.Command) -> int:
    """Return the lowest cluster feature level at which `command` may enter the Raft log."""
    levels: list[int] = [COMMAND_LEVELS.get(type(command), OLDEST_LEVEL)]
    if isinstance(command, commands.CreateTopic | commands.UpdateTopic):
        levels += (
            one.level for name, one in topic_settings.ALL.items() if name in command.settings
        )
        if FOLLOWS_SETTING in command.settings:
            levels.append(FeatureLevel.V10)
    if isinstance(command, commands.PutClusterSettings) and LOGINS_SETTING in command.settings:
        levels.append(FeatureLevel.V10)
    return max(levels)
