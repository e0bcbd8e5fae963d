"""The replicated state of consumer groups and their partition assignments."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from chronosdb.raft import limits
from chronosdb.raft.machine.commands import (
    DeleteGroup,
    GroupCommand,
    PauseGroup,
    PutAssignment,
    PutGroup,
    UpdateGroup,
)
from chronosdb.raft.machine.names import name_problem, quoted
from chronosdb.raft.machine.result import Result, Status
from chronosdb.raft.machine.settings import (
    GROUP_CONTROLS,
    GROUP_SETTINGS,
    KEY_CONTROLS,
    frozen,
    settings_problem,
)
from chronosdb.raft.machine.sorted_map import SortedMap
from chronosdb.raft.machine.topics import missing_topic, too_many
from chronosdb.raft.machine.view import GroupInfo, TopicInfo, groups_of

_ORDERED = "ordered"
GROUP_MODES = (_ORDERED, "shared", "keyed", "fair", "kafka")
#: The fields that a snapshot holds only if they are set.
_OPTIONAL = ("controls", "paused_ms", "pause_reason")


class Groups:
    """All groups, by topic and name. ClusterState ensures that each group's topic exists."""

    def __init__(self) -> None:
        self._groups: SortedMap[tuple[str, str], GroupInfo] = SortedMap()
        #: Invariant: the sum of `_owners_nbytes` over all groups.
        self._owners_nbytes = 0

    @property
    def view(self) -> SortedMap[tuple[str, str], GroupInfo]:
        """The groups. Each change replaces this immutable map."""
        return self._groups

    def apply(
        self, command: GroupCommand, topic: TopicInfo | None, index: int, now_ms: int
    ) -> Result:
        """Apply the command at log `index`. `topic` is the command's topic, if it exists."""
        if isinstance(command, PutGroup):
            return self._put_group(command, topic, now_ms)
        group = self._groups.get((command.topic, command.group))
        if group is None or topic is None:
            detail = f"topic {quoted(command.topic)} has no group {quoted(command.group)}"
            return Result(Status.NOT_FOUND, detail)
        if isinstance(command, DeleteGroup):
            self._put((command.topic, command.group), None)
            return Result(Status.OK, id=topic.id)
        if isinstance(command, PutAssignment):
            return self._assign(command, group, topic, index)
        if problem := _controls_problem(command, group):
            return problem
        if (new := _controlled(command, group, now_ms)) != group:
            self._put((command.topic, command.group), new)
        return Result(Status.OK, id=topic.id)

    def _put_group(self, c: PutGroup, topic: TopicInfo | None, now_ms: int) -> Result:
        problem = name_problem("group", c.group) or settings_problem(c.settings, GROUP_SETTINGS)
        if problem is None and c.mode not in GROUP_MODES:
            problem = f"group mode {quoted(c.mode)} must be one of {', '.join(GROUP_MODES)}"
        if problem:
            return Result(Status.INVALID, problem)
        if topic is None:
            return missing_topic(c.topic)
        group = self._groups.get((c.topic, c.group))
        if group is None:
            if len(self._groups) >= limits.GROUPS_MAX:
                return too_many("groups", limits.GROUPS_MAX)
            new = GroupInfo(c.topic, c.group, c.mode, frozen(c.settings), now_ms)
            self._put((c.topic, c.group), new)
            return Result(Status.OK, created=True, id=topic.id)
        if group.mode != c.mode:
            detail = (
                f"group {quoted(c.group)} exists with mode {group.mode}, not {c.mode}; join it"
                f" with mode {group.mode}, or delete it to change that"
            )
            return Result(Status.CONFLICT, detail, id=topic.id)
        if group.settings != c.settings:
            self._put((c.topic, c.group), replace(group, settings=frozen(c.settings)))
        return Result(Status.OK, id=topic.id)

    def _assign(self, c: PutAssignment, group: GroupInfo, topic: TopicInfo, index: int) -> Result:
        problem = _assignment_problem(c, group, topic)
        if problem:
            return Result(Status.INVALID, problem)
        if c.generation != group.generation:
            detail = (
                f"group {quoted(c.group)} has generation {group.generation}, not {c.generation}"
            )
            return Result(Status.CONFLICT, detail, id=topic.id)
        owners = tuple("" if owner < 0 else c.members[owner] for owner in c.owners)
        new = replace(group, generation=index, owners=owners)
        grown = self._owners_nbytes + _owners_nbytes(new) - _owners_nbytes(group)
        if grown > limits.OWNERS_BYTES_TOTAL_MAX:
            return too_many("bytes of owners in all groups", limits.OWNERS_BYTES_TOTAL_MAX)
        self._put((c.topic, c.group), new)
        return Result(Status.OK, id=topic.id)

    def delete_of_topic(self, topic: str) -> None:
        """Delete all groups of a topic."""
        for group in groups_of(self._groups, topic):
            self._put((topic, group.group), None)

    def _put(self, key: tuple[str, str], group: GroupInfo | None) -> None:
        self._owners_nbytes += _owners_nbytes(group) - _owners_nbytes(self._groups.get(key))
        if group is None:
            self._groups = self._groups.without(key)
        else:
            self._groups = self._groups.with_item(key, group)

    def to_plain(self) -> list[Any]:
        """Serialize the groups for a snapshot (FORMAT.md)."""
        return list(map(_to_plain, self._groups.after()))

    @classmethod
    def from_view(cls, view: Mapping[tuple[str, str], GroupInfo]) -> Groups:
        """Rebuild the mutable consumer group state from a read-only copy of the metadata."""
        groups = cls()
        groups._groups = SortedMap(view.items())
        groups._owners_nbytes = sum(map(_owners_nbytes, groups._groups.after()))
        return groups

    @classmethod
    def from_plain(cls, plain: list[Any]) -> Groups:
        """Load the groups from a snapshot. Snapshot format 3 has no partition assignments."""
        groups = {}
        for topic, name, mode, settings, created_ms, *assigned in plain:
            generation, owners, *optional = assigned or (0, ())
            group = GroupInfo(
                topic, name, mode, frozen(settings), created_ms, generation, tuple(owners)
            )
            if optional:
                group = replace(group, **optional[0])
                group = replace(group, controls=frozen(group.controls))
            groups[topic, name] = group
        return cls.from_view(groups)


def _to_plain(g: GroupInfo) -> list[Any]:
    row = [g.topic, g.group, g.mode, dict(g.settings), g.created_ms, g.generation, g.owners]
    optional = {name: value for name in _OPTIONAL if (value := getattr(g, name))}
    if g.controls:
        optional["controls"] = dict(g.controls)
    return [*row, optional] if optional else row


def _controls_problem(c: UpdateGroup | PauseGroup, group: GroupInfo) -> Result | None:
    if group.mode == "kafka":
        detail = (
            f"group {quoted(c.group)} belongs to Kafka consumers, whose fetches name no group, so"
            " a node cannot pause, limit or retry them; use the consumers' own pause()"
        )
        return Result(Status.CONFLICT, detail)
    if isinstance(c, UpdateGroup) and group.mode != "fair" and KEY_CONTROLS & c.changes.keys():
        detail = (
            f"group {quoted(c.group)} is {group.mode}, and only a fair group can pass over a key at"
            " its limit: for key_concurrency and key_rate, create a group with the mode 'fair'"
        )
        return Result(Status.CONFLICT, detail)
    problem = None
    if isinstance(c, UpdateGroup):
        problem = settings_problem({**dict.fromkeys(c.reset, 1), **c.changes}, GROUP_CONTROLS)
    elif len(c.reason) > limits.PAUSE_REASON_CHARS_MAX:
        problem = f"the reason must have at most {limits.PAUSE_REASON_CHARS_MAX} characters"
    return Result(Status.INVALID, problem) if problem else None


def _controlled(c: UpdateGroup | PauseGroup, group: GroupInfo, now_ms: int) -> GroupInfo:
    if isinstance(c, UpdateGroup):
        kept = {name: value for name, value in group.controls.items() if name not in c.reset}
        return replace(group, controls=frozen({**kept, **c.changes}))
    if not c.paused:
        return replace(group, paused_ms=0, pause_reason="")
    paused_ms = group.paused_ms or max(now_ms, 1)
    return replace(group, paused_ms=paused_ms, pause_reason=c.reason or group.pause_reason)


def _owners_nbytes(group: GroupInfo | None) -> int:
    """Return the bytes that the member names in a group's assignment take in a snapshot."""
    return sum(len(owner.encode()) + 2 for owner in group.owners) if group else 0


def _assignment_problem(c: PutAssignment, group: GroupInfo, topic: TopicInfo) -> str | None:
    if group.mode != _ORDERED:
        return f"group {quoted(c.group)} is {group.mode}: every member reads every partition"
    if len(c.members) > limits.MEMBERS_MAX or list(c.members) != sorted(set(c.members)):
        return f"there must be at most {limits.MEMBERS_MAX:,} members, sorted, each named once"
    if not all(1 <= len(member) <= limits.MEMBER_CHARS_MAX for member in c.members):
        return f"a member's name must have 1 to {limits.MEMBER_CHARS_MAX} characters"
    if len(c.owners) != topic.partitions:
        return f"{len(c.owners)} owners for {topic.partitions} partitions"
    if {owner for owner in c.owners if owner != -1} != set(range(len(c.members))):
        return "an owner must be the index of a member, or -1, and every member must own something"
    return None
