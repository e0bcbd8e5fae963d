"""Rendering of `/metrics` from synthetic readings."""

import numpy as np
import pytest

from chronosdb.node.monitoring.prometheus import OTHER_TOPICS, TOPICS_MAX
from chronosdb.node.monitoring.readings import Reading
from chronosdb.node.partition.stored.records import SettleReason
from tests.node.monitoring.support import samples


def reading(topic: str, *, published: int = 0, pending: int = 0, lag: int = 0) -> Reading:
    """Build the reading of a topic with one partition and one group."""
    one = Reading(topic, partitions=1, pending=pending, lag={"g": lag})
    one.counters.published = published
    return one


@pytest.mark.soak
def test_topics_beyond_the_limit_are_summed() -> None:
    topics = [reading(f"t{n}", published=1, pending=2, lag=n) for n in range(TOPICS_MAX + 7)]
    published = samples(topics, "chronosdb_events_published_total")
    assert len(published) == TOPICS_MAX + 1
    assert published["t0",] == 1
    assert published[OTHER_TOPICS,] == 7
    assert samples(topics, "chronosdb_events_pending")[OTHER_TOPICS,] == 14
    # Lag is the maximum, even if groups share a name.
    assert samples(topics, "chronosdb_group_lag_events")[OTHER_TOPICS,] == TOPICS_MAX + 6


def test_lateness_buckets_are_cumulative_and_in_seconds() -> None:
    one = reading("t")
    one.counters.lateness_ms.add_many(np.array([0, 1, 2, 40, 5_000_000]))
    buckets = samples([one], "chronosdb_delivery_lateness_seconds_bucket")
    assert {bound: buckets[bound, "t"] for bound in ("0.001", "0.002", "0.05", "3600.0")} == {
        "0.001": 2,
        "0.002": 3,
        "0.05": 4,
        "3600.0": 4,
    }
    assert buckets["+Inf", "t"] == 5
    assert samples([one], "chronosdb_delivery_lateness_seconds_sum") == {("t",): 5000.043}


def test_unused_counters_are_exported_as_zero() -> None:
    """An alert on the first dead letter needs an earlier sample."""
    settled = samples([reading("t")], "chronosdb_deliveries_settled_total")
    assert settled == {(reason.name.lower(), "t"): 0 for reason in SettleReason}
    refused = samples([reading("t")], "chronosdb_publishes_refused_total")
    assert refused == {("conflict", "t"): 0, ("overloaded", "t"): 0}
