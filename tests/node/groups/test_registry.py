"""The member registry: merging and expiry of the nodes' reports."""

from chronosdb.node.groups.registry import EXPIRY_S, GRACE_S, MemberRegistry
from chronosdb.node.groups.reports import (
    AttachedMembers,
    Report,
    ReportStatus,
    decode_report,
    decode_status,
    encode_report,
    encode_status,
)

KEY = ("t", "g")


def report(number: int, *members: str, incarnation: int = 1) -> Report:
    return Report(incarnation, number, [AttachedMembers(*KEY, list(members))])


def repeated(number: int, incarnation: int = 1) -> Report:
    return Report(incarnation, number, None)


def test_a_member_is_in_its_group_as_long_as_it_is_at_any_node() -> None:
    registry = MemberRegistry()
    registry.take("n1", report(1, "a", "b"), 0)
    registry.take("n2", report(1, "b", "c"), 0)
    assert registry.members(KEY) == {"a", "b", "c"}
    registry.take("n2", report(2), 0)
    assert registry.members(KEY) == {"a", "b"}
    registry.take("n1", Report(1, 2, []), 0)
    assert registry.members(KEY) == set()
    assert registry.groups() == []


def test_an_unchanged_report_is_repeated_by_number_only() -> None:
    registry = MemberRegistry()
    assert registry.take("n1", repeated(1), 0) is ReportStatus.UNKNOWN
    assert registry.take("n1", report(1, "a"), 0) is ReportStatus.KNOWN
    assert registry.take("n1", repeated(1), 0) is ReportStatus.KNOWN
    assert registry.take("n1", repeated(2), 0) is ReportStatus.UNKNOWN
    assert registry.take("n1", repeated(1, incarnation=2), 0) is ReportStatus.UNKNOWN


def test_an_older_report_is_ignored_unless_the_node_restarted() -> None:
    registry = MemberRegistry()
    registry.take("n1", report(5, "new"), 0)
    registry.take("n1", report(4, "old"), 0)
    assert registry.members(KEY) == {"new"}
    registry.take("n1", report(1, "reborn", incarnation=2), 0)
    assert registry.members(KEY) == {"reborn"}


def test_members_of_timed_out_and_removed_nodes_expire() -> None:
    registry = MemberRegistry()
    for node in ("n1", "n2", "n3"):
        registry.take(node, report(1, node), 0)
    registry.take("n2", repeated(1), EXPIRY_S)
    registry.take("n3", repeated(1), EXPIRY_S)
    registry.expire_reports(EXPIRY_S + 0.1, gone=["n3"])
    assert registry.members(KEY) == {"n2"}
    assert registry.has_reports_from(["n2"])
    assert not registry.has_reports_from(["n1", "n2"])


def test_only_groups_with_different_members_count_as_changed() -> None:
    registry = MemberRegistry()
    registry.take("n1", report(1, "a"), 0)
    assert registry.changed == {KEY}
    registry.changed.clear()
    registry.take("n1", report(2, "a"), 0)
    assert registry.changed == set()


def test_an_absent_member_is_reported_after_the_grace_period() -> None:
    """The period restarts if the member attaches and leaves again."""
    registry = MemberRegistry()
    registry.take("n1", report(1, "a", "b"), 0)
    registry.take("n2", report(1, "a"), 0)
    leaders = ("n1", "n2", "unheard of")
    assert registry.missing(KEY, leaders, 1) == {}
    assert registry.missing(KEY, leaders, GRACE_S) == {}
    assert registry.missing(KEY, leaders, 1 + GRACE_S) == {"n2": {"b"}}
    registry.take("n2", report(2, "a", "b"), 20)
    assert registry.missing(KEY, leaders, 20) == {}
    registry.take("n2", report(3, "a"), 21)
    assert registry.missing(KEY, leaders, 21) == {}


def test_reports_and_statuses_round_trip() -> None:
    one = report(7, "a")
    assert decode_report(encode_report(one)) == one
    assert decode_report(encode_report(repeated(7))) == repeated(7)
    for status in ReportStatus:
        assert decode_status(encode_status(status)) is status
    for malformed in (b"", b"\x09", b"\x00\x00"):
        assert decode_status(malformed) is ReportStatus.NOT_LEADER
