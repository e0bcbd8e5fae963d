"""The faults of the product that the generator finds, and that are not fixed yet."""

from typing import NamedTuple

#: In the place of rules, for a fault that can break many.
ANY = None


class Known(NamedTuple):
    """A finding belongs to it if it breaks one of its rules, and has all of its tags."""

    what: str
    rules: tuple[str, ...] | None
    tags: tuple[str, ...] = ()


KNOWN: tuple[Known, ...] = (
    Known(  # As in twin:123005.
        "a Celery worker that has ended a long task starts one less urgent task first",
        ("urgent_events_go_first",),
        ("celery", "only right after a long job"),
    ),
    Known(  # As in node:146013.
        "a killed worker's events wait behind the buffer that its only successor has filled",
        ("no_overtaking",),
        ("shared", "at a killed worker's only successor"),
    ),
    Known(  # As in cluster:147006.
        "an event that is taken back from one buffer is put at the end of the next",
        ("no_overtaking",),
        ("shared", "briefly, from buffer to buffer"),
    ),
)


def known_as(finding):
    """Return the known fault that explains a finding, or None."""
    for fault in KNOWN:
        if (fault.rules is ANY or finding.rule in fault.rules) and finding.tags >= set(fault.tags):
            return fault
    return None
