"""The faults of the product that the generator finds, and that are not fixed yet."""

from __future__ import annotations

from typing import NamedTuple

#: In the place of rules, for a fault that can break many.
ANY = None


class Known(NamedTuple):
    """A finding belongs to it if it breaks one of its rules, and has all of its tags."""

    what: str
    rules: tuple[str, ...] | None
    tags: tuple[str, ...] = ()


KNOWN: tuple[Known, ...] = (
    Known(
        "a split copies the outbox record of a forwarded Kafka record, and never removes it",
        ("copies_go_away",),
        ("Kafka between splits",),
    ),
    Known(
        "a forwarded Kafka record can arrive seconds late, behind later events of its key",
        ("key_order", "no_idle_capacity"),
        ("Kafka across a split",),
    ),
)


def known_as(finding):
    """Return the known fault that explains a finding, or None."""
    for fault in KNOWN:
        if (fault.rules is ANY or finding.rule in fault.rules) and finding.tags >= set(fault.tags):
            return fault
    return None
