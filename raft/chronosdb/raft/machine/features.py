"""Feature levels: the formats that every node of a cluster can read.

A replica skips a command that it cannot decode, so sending a new command to an older node would
make replicas diverge. Every new command, log record kind and peer message therefore belongs to a
level, and is written only once the cluster has reached it. A released level never changes.
"""

from collections.abc import Mapping
from enum import IntEnum
from typing import Final

from chronosdb.raft.machine import commands
from chronosdb.raft.machine.settings import INERT_SETTINGS, KEY_CONTROLS
from chronosdb.wire import topic_settings


class FeatureLevel(IntEnum):
    """A cluster-wide format version. Each release that adds a data format adds a level."""

    #: Version 0.1.0. Its nodes report no level.
    BASE = 0
    #: Version 0.2.0.
    V1 = 1
    #: Version 0.3.0.
    V2 = 2
    #: Version 0.4.0.
    V3 = 3
    #: Version 0.5.0.
    V4 = 4
    #: Version 0.6.0.
    V5 = 5
    #: Version 0.7.0.
    V6 = 6
    #: Version 0.10.0.
    V7 = 7
    #: Version 0.11.0.
    V8 = 8
    #: Version 0.12.0.
    V9 = 9
    #: Version 0.13.0.
    V10 = 10


#: The highest level that this version supports.
LATEST_LEVEL: Final = max(FeatureLevel)
#: The previous release's. No partition opens below it, and no peer that supports less may connect.
OLDEST_LEVEL: Final = FeatureLevel.V9
#: The cluster setting that stores the level. Every version can read it.
LEVEL_SETTING: Final = "feature_level"

#: Commands added after `BASE`.
COMMAND_LEVELS: Final[Mapping[type[commands.Command], FeatureLevel]] = {
    **dict.fromkeys(commands.SPLIT_COMMANDS, FeatureLevel.V5),
    commands.PauseGroup: FeatureLevel.V2,
    commands.PauseOverdueSchedule: FeatureLevel.V7,
    commands.PutOwnedSchedule: FeatureLevel.V1,
    commands.RecordRuns: FeatureLevel.V2,
    commands.ResumeOwnedSchedule: FeatureLevel.V1,
    commands.ResumeRestore: FeatureLevel.V5,
    commands.RewindSchedules: FeatureLevel.V4,
    commands.NoteDelayedRuns: FeatureLevel.V5,
    commands.SetMachine: FeatureLevel.V5,
    commands.SwapAccount: FeatureLevel.V1,
    commands.SwapWebhook: FeatureLevel.V2,
    commands.UpdateGroup: FeatureLevel.V2,
    commands.UpdateTopic: FeatureLevel.V1,
}

#: Topic settings added after `BASE`.
SETTING_LEVELS: Final[Mapping[str, FeatureLevel]] = {
    **{name: FeatureLevel(one.level) for name, one in topic_settings.ALL.items() if one.level},
    **dict.fromkeys(INERT_SETTINGS, FeatureLevel.V2),
}


def required_level(command: commands.Command) -> FeatureLevel:
    """Return the lowest cluster feature level at which `command` may enter the Raft log."""
    if isinstance(command, commands.PutGroup) and command.mode in {"keyed", "kafka"}:
        return FeatureLevel.V1
    if isinstance(command, commands.PutGroup) and command.mode == "fair":
        return FeatureLevel.V2
    if isinstance(command, commands.UpdateGroup) and KEY_CONTROLS & {
        *command.changes,
        *command.reset,
    }:
        return FeatureLevel.V4
    level = COMMAND_LEVELS.get(type(command), FeatureLevel.BASE)
    if isinstance(command, commands.CreateTopic | commands.UpdateTopic):
        return max([level, *(SETTING_LEVELS.get(name, level) for name in command.settings)])
    return level
