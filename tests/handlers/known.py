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


_LISTINGS = ("replays_are_exact", "pending_events_are_exact", "counts_are_exact", "lags_are_exact")
_WAITS = ("no_idle_capacity", "no_overtaking")
_TWIN = ("as_good_as_redis",)
KNOWN = (
    # Splits and backups
    Known(
        "A backup during a split omits events", ("backups_are_whole",), ("during a split", "lacks")
    ),
    Known("A restore of such a backup lacks them", ANY, ("restored from a split's backup",)),
    Known("A split's copies stay for good", ("copies_go_away",)),
    Known(
        "A split multiplies the upcoming events",
        ("counts_are_exact",),
        ("upcoming", "after a split"),
    ),
    Known("Events expire while a split waits", _WAITS, ("during a split", "expired")),
    Known("A split stops all groups until the longest job has ended", _WAITS, ("during a split",)),
    Known("A split is given up beside a long job", ("operations_succeed",), ("split",)),
    # Buffers
    Known("Suspicion idles workers", _WAITS, ("after two kills",)),
    Known("An urgent event waits behind a busy worker", _WAITS, ("urgent",)),
    Known("A Celery task waits behind a busy worker", _WAITS, ("celery",)),
    Known("An event waits behind a busy worker", ("no_overtaking",)),
    Known("An event waits behind a busy worker, beside a free HTTP worker", _WAITS, ("pull",)),
    Known("A worker starts its buffer after a forced reset", ANY, ("across a reset",)),
    Known(
        "A paused Celery or Django queue runs its other priorities",
        ("pauses_hold",),
        ("second priority",),
    ),
    Known("A paused Celery queue runs its prefetched tasks", ("pauses_hold",), ("celery",)),
    Known(
        "A cancel does not reach a task that Celery has prefetched", ("cancels_hold",), ("celery",)
    ),
    Known("A released consumer of batches gets small ones", ("batches_stay_large",), ("0.5.0",)),
    # Celery
    Known(
        "A Celery task that is moved earlier waits in a worker until its former time",
        ("every_job_is_done", "groups_drain"),
        ("celery", "rescheduled"),
    ),
    Known("Celery's tasks are passed over", _TWIN, ("tasks that were passed over",)),
    Known(
        "A revocation of many tasks comes late",
        _TWIN,
        ("tasks that started after their revocation",),
    ),
    Known("A ping waits behind task events", _TWIN, ("seconds for a ping",)),
    # Machines
    Known("No alert fires while no worker serves", ("outages_raise_alerts",), ("workers",)),
    Known(
        "A machine cannot go back to its former workers", ("machines_start",), ("former workers",)
    ),
    Known("One machine's disk forms a quorum", ("majority_of_machines",)),
    Known("One machine's clock outvotes two", ("right_clocks_are_trusted",)),
    # Clients
    Known(
        "A Kafka producer loses deduplication and key order in a split",
        ANY,
        ("Kafka across a split",),
    ),
    Known(
        "A thawed producer waits on a forgotten connection", ("publishes_are_served",), ("thawed",)
    ),
)


def known_as(finding):
    """Return the known fault that explains a finding, or None."""
    for fault in KNOWN:
        if (fault.rules is ANY or finding.rule in fault.rules) and finding.tags >= set(fault.tags):
            return fault
    return None
