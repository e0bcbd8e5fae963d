"""The Raft leader's record of which group members are attached to which nodes (no I/O)."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from chronosdb.node.groups.reports import GroupKey, Report, ReportStatus

#: A node's members are dropped when it has not reported for this long.
EXPIRY_S: Final = 3.0
#: Time a member has to attach to the remaining leaders before their partitions are reassigned.
GRACE_S: Final = 10.0


@dataclass(slots=True)
class _Node:
    incarnation: int
    number: int
    reported_s: float
    groups: frozenset[GroupKey]


class MemberRegistry:
    """The members of ordered groups, by node. Callers pass a monotonic time as `now_s`."""

    def __init__(self) -> None:
        self._nodes: dict[str, _Node] = {}
        #: Invariant: no group without nodes, no node without members.
        self._groups: dict[GroupKey, dict[str, frozenset[str]]] = {}
        #: Per group and (leader, member): since when the member has been absent from that leader.
        self._missing: dict[GroupKey, dict[tuple[str, str], float]] = {}
        #: Groups whose members changed since the caller last cleared this set.
        self.changed: set[GroupKey] = set()

    def take(self, node: str, report: Report, now_s: float) -> ReportStatus:
        """Record a node's report of the consumer group members connected to it."""
        known = self._nodes.get(node)
        if report.attached is None:
            if known is None or (known.incarnation, known.number) != (
                report.incarnation,
                report.number,
            ):
                return ReportStatus.UNKNOWN
            known.reported_s = now_s
            return ReportStatus.KNOWN
        if (
            known is not None
            and known.incarnation == report.incarnation
            and known.number > report.number
        ):
            return ReportStatus.KNOWN  # A newer report arrived first.
        groups = {(a.topic, a.group): frozenset(a.members) for a in report.attached if a.members}
        for key in sorted(known.groups - groups.keys()) if known is not None else ():
            self._put(key, node, frozenset())
        for key, members in groups.items():
            self._put(key, node, members)
        self._nodes[node] = _Node(report.incarnation, report.number, now_s, frozenset(groups))
        return ReportStatus.KNOWN

    def expire_reports(self, now_s: float, gone: Collection[str] = ()) -> None:
        """Forget the consumers of nodes that stopped reporting or are among the `gone` nodes."""
        expired = [n for n, known in self._nodes.items() if now_s - known.reported_s > EXPIRY_S]
        for node in sorted({*expired, *gone} & self._nodes.keys()):
            for key in self._nodes.pop(node).groups:
                self._put(key, node, frozenset())

    def has_reports_from(self, nodes: Iterable[str]) -> bool:
        """Return whether every given node has recently reported its consumer group members."""
        return all(node in self._nodes for node in nodes)

    def groups(self) -> list[GroupKey]:
        """Return the groups that have members, in no particular order."""
        return list(self._groups)

    def members(self, key: GroupKey) -> set[str]:
        """Return a group's members across all nodes."""
        return set().union(*self._groups.get(key, {}).values())

    def missing(
        self, key: GroupKey, leaders: Collection[str], now_s: float
    ) -> Mapping[str, set[str]]:
        """Return, per partition leader, the group members that failed to connect to it in time."""
        by_node = self._groups.get(key, {})
        all_members = self.members(key)
        absent = [
            (node, member)
            for node in sorted(leaders)
            if node in self._nodes
            for member in sorted(all_members - by_node.get(node, frozenset()))
        ]
        since = self._missing.get(key, {})
        since = {place: since.get(place, now_s) for place in absent}
        self._missing[key] = since
        if not since:
            del self._missing[key]
        late: defaultdict[str, set[str]] = defaultdict(set)
        for (node, member), from_s in since.items():
            if now_s - from_s >= GRACE_S:
                late[node].add(member)
        return late

    def _put(self, key: GroupKey, node: str, members: frozenset[str]) -> None:
        nodes = self._groups.setdefault(key, {})
        if nodes.get(node, frozenset()) != members:
            self.changed.add(key)
        if members:
            nodes[node] = members
        else:
            nodes.pop(node, None)
        if not nodes:
            del self._groups[key]
            self._missing.pop(key, None)
