"""Merging of the partial group descriptions that partition leaders return (no I/O)."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import cast

from chronosdb.node.groups.controls import controls_of
from chronosdb.node.peers.fanout_messages import GroupPart, GroupParts
from chronosdb.raft import GroupInfo as GroupMetadata
from chronosdb.wire.choices import GroupMode
from chronosdb.wire.messages import GroupInfo, GroupMember, GroupSummary


def summaries(
    groups: Iterable[GroupMetadata], partitions: int, parts: Collection[GroupParts]
) -> list[GroupSummary]:
    """Sum each group's members and counts over all nodes. `partitions` is the partition count."""
    unknown = partitions - len({index for part in parts for index in part.partitions})
    by_name: dict[str, list[GroupPart]] = {}
    for part in parts:
        for one in part.groups:
            by_name.setdefault(one.name, []).append(one)
    return [_summary(info, by_name.get(info.group, ()), unknown) for info in groups]


def _summary(info: GroupMetadata, parts: Sequence[GroupPart], unknown: int) -> GroupSummary:
    return GroupSummary(
        info.group,
        cast("GroupMode", info.mode),
        info.created_ms,
        len({member for part in parts for member in part.members}),
        sum(part.lag for part in parts),
        unknown,
        controls_of(info),
        sum(part.leased for part in parts),
        sum(part.retrying for part in parts),
    )


def consumed(parts: Iterable[GroupParts]) -> list[str]:
    """Return the names of the groups that have members on any node."""
    return sorted({one.name for part in parts for one in part.groups if one.members})


def group(info: GroupMetadata, partitions: int, parts: Mapping[str, GroupInfo]) -> GroupInfo:
    """Merge the per-node descriptions of a group."""
    rows = {row.partition: row for part in parts.values() for row in part.partitions}
    known = {p for part in parts.values() for p in range(partitions) if p not in part.unknown}
    members = _members(parts)
    generation = info.generation or max((p.generation for p in parts.values()), default=0)
    return GroupInfo(
        info.topic,
        info.group,
        cast("GroupMode", info.mode),
        info.created_ms,
        generation if members else 0,
        [row for _, row in sorted(rows.items())],
        members,
        [p for p in range(partitions) if p not in known],
        controls_of(info),
    )


def _members(parts: Mapping[str, GroupInfo]) -> list[GroupMember]:
    """Return one description per group member, merging its subscriptions on all nodes."""
    rows: dict[tuple[str, ...], list[GroupMember]] = {}
    for node, part in parts.items():
        for member in part.members:
            # An unnamed member is attached to one node only.
            name = (member.member,) if member.member else (node, str(member.id))
            rows.setdefault(name, []).append(member)
    return [_member(number, rows[name]) for number, name in enumerate(sorted(rows), 1)]


def _member(number: int, rows: Sequence[GroupMember]) -> GroupMember:
    return GroupMember(
        number,
        rows[0].client,
        sorted({partition for row in rows for partition in row.partitions}),
        sum(row.credits for row in rows),
        sum(row.leased for row in rows),
        rows[0].member,
        rows[0].host,
        rows[0].pid,
    )
