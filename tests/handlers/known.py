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


_WAITS = ("no_idle_capacity", "no_overtaking")
_TWIN = ("as_good_as_redis",)
KNOWN = (
    # Splits
    Known("A split's copies stay for good", ("copies_go_away",)),
    Known(
        "A split multiplies the upcoming events",
        ("counts_are_exact",),
        ("upcoming", "after a split"),
    ),
    # Buffers
    Known(
        "Jobs that were killed twice run alone for their whole length", _WAITS, ("after two kills",)
    ),
    Known("A worker starts its buffer after a forced reset", ANY, ("across a reset",)),
    # Clients
    Known(
        "A thawed producer waits on a forgotten connection", ("publishes_are_served",), ("thawed",)
    ),
    Known(
        "A Celery task that is moved earlier waits in a worker until its former time",
        ("every_job_is_done", "groups_drain"),
        ("celery", "rescheduled"),
    ),
    Known(
        "A revocation of many tasks comes late",
        _TWIN,
        ("tasks that started after their revocation",),
    ),
    Known("A ping waits behind task events", _TWIN, ("seconds for a ping",)),
)


def known_as(finding):
    """Return the known fault that explains a finding, or None."""
    for fault in KNOWN:
        if (fault.rules is ANY or finding.rule in fault.rules) and finding.tags >= set(fault.tags):
            return fault
    return None
