"""The rates, quantiles and layout that `chronos top` derives from samples."""

import pytest

from chronosdb.client import NodeStats, TopicStats
from chronosdb.client.cli.live import fitting
from chronosdb.client.cli.trend import Trend, bars, quantile

BOUNDS = [1, 10, 100]


def sample(now_ms: int, *, started_ms: int = 0, **topic: int | list[int]) -> NodeStats:
    """Build a sample of a node with one topic; unspecified counters are 0."""
    names = TopicStats.__struct_fields__
    empty = {name: [0] * 4 if name in {"lateness", "upcoming"} else 0 for name in names}
    stats = TopicStats(**{**empty, "name": "t", **topic})  # type: ignore[arg-type]
    return NodeStats("n", "c", "1", started_ms, now_ms, 0, 0, 0, 0, BOUNDS, [stats])


def test_one_sample_gives_no_rate() -> None:
    [topic] = Trend().add(sample(5000, published=70, lateness=[9, 0, 0, 0]))
    assert topic.published is None
    assert topic.late_p50_ms is None


def test_rates_use_the_last_two_samples() -> None:
    trend = Trend()
    trend.add(sample(0, fired=100))
    trend.add(sample(1000, fired=300))
    [topic] = trend.add(sample(5000, fired=700))
    assert topic.fired == 100


def test_lateness_covers_the_last_minute() -> None:
    trend = Trend()
    trend.add(sample(0, lateness=[0, 0, 0, 0]))
    [topic] = trend.add(sample(10_000, lateness=[0, 0, 50, 0]))
    assert topic.late_p50_ms == 100
    assert topic.late_p99_ms == 100
    [topic] = trend.add(sample(30_000, lateness=[950, 0, 50, 0]))
    assert topic.late_p50_ms == 1
    assert topic.late_p99_ms == 100
    [topic] = trend.add(sample(70_000, lateness=[960, 0, 50, 0]))
    assert topic.late_p50_ms == 1
    assert topic.late_p99_ms == 1


def test_a_node_restart_resets_the_trend() -> None:
    trend = Trend()
    trend.add(sample(0, published=1000))
    [topic] = trend.add(sample(2000, started_ms=1000, published=4))
    assert topic.published is None
    [topic] = trend.add(sample(3000, started_ms=1000, published=7))
    assert topic.published == 3


def test_recreating_a_topic_resets_the_trend() -> None:
    trend = Trend()
    trend.add(sample(0, published=1000, lateness=[900, 0, 100, 0]))
    [topic] = trend.add(sample(2000, published=4))
    assert topic.published is None
    assert topic.late_p99_ms is None
    [topic] = trend.add(sample(3000, published=7, lateness=[7, 0, 0, 0]))
    assert topic.published == 3
    assert topic.late_p99_ms == 1


@pytest.mark.parametrize(
    ("counts", "share", "expected"),
    [
        ([0, 0, 0, 0], 0.5, None),
        ([1, 0, 0, 0], 0.99, 1),
        ([98, 1, 1, 0], 0.99, 10),
        ([98, 0, 2, 0], 0.99, 100),
        ([0, 0, 0, 1], 0.5, float("inf")),
    ],
)
def test_quantile_returns_the_upper_bucket_bound(
    counts: list[int], share: float, expected: float | None
) -> None:
    assert quantile(counts, BOUNDS, share) == expected


@pytest.mark.parametrize(
    ("counts", "shown"),
    [
        ([0] * 8, "    "),
        ([1, 0, 0, 0, 0, 0, 4000, 4000], "▁  █"),
        ([1, 1, 1, 1, 2, 2, 4, 4], "▂▂▄█"),
    ],
)
def test_bars_are_scaled_and_keep_small_counts_visible(counts: list[int], shown: str) -> None:
    assert bars(counts, 4) == shown


def test_due_within_sums_the_upcoming_minutes() -> None:
    [topic] = Trend().add(sample(0, upcoming=[3, 0, 1, 0]))
    assert [topic.due_within(n) for n in (1, 3, 60)] == [3, 4, 4]


@pytest.mark.parametrize(
    ("width", "shown"),
    [(99, ["name", "a", "b", "bars"]), (15, ["name", "a", "bars"]), (3, ["name", "bars"])],
)
def test_a_narrow_terminal_gets_fewer_columns(width: int, shown: list[str]) -> None:
    row = ["t", "1", "1,000", "####"]
    columns, rows = fitting(["name", "a", "b", "bars"], [row], ["b", "a"], width)
    assert columns == shown
    assert [len(cells) for cells in rows] == [len(shown)]
