"""What is known of members from the reports of nodes, and for how long."""

from __future__ import annotations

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
    """However many there are."""
    register = MemberRegistry()
    register.take("n1", report(1, "a", "b"), 0)
    register.take("n2", report(1, "b", "c"), 0)
    assert register.members(KEY) == {"a", "b", "c"}
    register.take("n2", report(2), 0)
    assert register.members(KEY) == {"a", "b"}
    register.take("n1", Report(1, 2, []), 0)
    assert (register.members(KEY), register.groups()) == (set(), [])


def test_a_report_is_repeated_by_its_number_alone() -> None:
    """Whoever does not know that number asks for all of it."""
    register = MemberRegistry()
    assert register.take("n1", repeated(1), 0) is ReportStatus.UNKNOWN
    assert register.take("n1", report(1, "a"), 0) is ReportStatus.KNOWN
    assert register.take("n1", repeated(1), 0) is ReportStatus.KNOWN
    assert register.take("n1", repeated(2), 0) is ReportStatus.UNKNOWN
    assert register.take("n1", repeated(1, incarnation=2), 0) is ReportStatus.UNKNOWN


def test_a_report_that_was_overtaken_changes_nothing() -> None:
    """But the first of another life does, whatever its number."""
    register = MemberRegistry()
    register.take("n1", report(5, "new"), 0)
    register.take("n1", report(4, "old"), 0)
    assert register.members(KEY) == {"new"}
    register.take("n1", report(1, "reborn", incarnation=2), 0)
    assert register.members(KEY) == {"reborn"}


def test_a_node_that_falls_silent_has_nobody() -> None:
    """Nor has one that is known to be gone; one that repeats itself has them still."""
    register = MemberRegistry()
    for node in ("n1", "n2", "n3"):
        register.take(node, report(1, node), 0)
    register.take("n2", repeated(1), EXPIRY_S)
    register.take("n3", repeated(1), EXPIRY_S)
    register.expire_reports(EXPIRY_S + 0.1, gone=["n3"])
    assert register.members(KEY) == {"n2"}
    assert register.heard_of(["n2"])
    assert not register.heard_of(["n1", "n2"])


def test_it_says_whose_members_have_changed() -> None:
    """A report that says the same is no change."""
    register = MemberRegistry()
    register.take("n1", report(1, "a"), 0)
    assert register.changed == {KEY}
    register.changed.clear()
    register.take("n1", report(2, "a"), 0)
    assert register.changed == set()


def test_who_does_not_come_is_waited_for_and_then_no_more() -> None:
    """Counted from when it was first missed; who came and left is missed anew."""
    register = MemberRegistry()
    register.take("n1", report(1, "a", "b"), 0)
    register.take("n2", report(1, "a"), 0)
    leaders = ("n1", "n2", "unheard of")
    assert register.missing(KEY, leaders, 1) == {}
    assert register.missing(KEY, leaders, GRACE_S) == {}
    assert register.missing(KEY, leaders, 1 + GRACE_S) == {"n2": {"b"}}
    register.take("n2", report(2, "a", "b"), 20)
    assert register.missing(KEY, leaders, 20) == {}
    register.take("n2", report(3, "a"), 21)
    assert register.missing(KEY, leaders, 21) == {}


def test_reports_survive_the_wire() -> None:
    """And a reception that says nothing is none."""
    one = report(7, "a")
    assert decode_report(encode_report(one)) == one
    assert decode_report(encode_report(repeated(7))) == repeated(7)
    for reception in ReportStatus:
        assert decode_status(encode_status(reception)) is reception
    for strange in (b"", b"\x09", b"\x00\x00"):
        assert decode_status(strange) is ReportStatus.NOT_MINE
