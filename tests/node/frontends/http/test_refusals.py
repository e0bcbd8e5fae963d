"""A failed batch lists its refused events, and independent events fail alone."""

import pytest

from chronosdb.node.frontends.http.routes import publishing
from tests.support.http_api import everywhere, ids, publish

BATCH = "/topics/t/batch"
TOO_FAR = {"after": "9d"}


def half_bad(bad, **fields):
    """Return eight events of one key, of which those at even indices have the `bad` fields."""
    good = {"key": "k", "payload": "", "after": "1h"} | fields
    return [good | {"message_id": f"e{n}"} | ({} if n % 2 else bad) for n in range(8)]


async def fail(api, status, events):
    """Return the indices that a failed batch lists as stored and as refused."""
    details = (await api.post(BATCH, status, events=events))["details"]
    return details.get("stored", []), [one["index"] for one in details.get("refused", ())]


@pytest.mark.parametrize("bad", [{"after": "soon"}, {"acks": "some"}, {"message_id": "x" * 999}])
async def test_all_malformed_events_are_listed(api, bad):
    assert await fail(api, 400, half_bad(bad)) == ([], [0, 2, 4, 6])


@pytest.mark.long
@everywhere
@pytest.mark.parametrize("replace", [False, True])
@pytest.mark.parametrize(
    "bad", [TOO_FAR, {"at": "now", "after": None, "expires_at": "2001-01-01Z"}]
)
async def test_independent_events_are_stored_in_order_beside_refused_ones(
    autojump_clock, start, replace, bad
):
    async with start(autojump_clock, max_delay_ms="1d") as (api, _):
        events = half_bad(bad, independent=True, replace=replace)
        assert await fail(api, 400, events) == ([1, 3, 5, 7], [0, 2, 4, 6])
        assert ids(await api.pages("/topics/t/events")) == ["e1", "e3", "e5", "e7"]


async def test_other_events_fail_with_their_partitions_batch(api):
    await publish(api, 1, key="k")
    assert await fail(api, 409, half_bad({})) == ([], [])


async def test_each_conflict_names_its_own_id(api):
    await publish(api, 3, key="k")
    problem = await api.post(BATCH, 409, events=half_bad({}, independent=True))
    assert ids(one["details"] for one in problem["details"]["refused"]) == ["e0", "e1", "e2"]


async def test_the_first_of_two_events_with_one_id_is_stored(api):
    events = [{"id": "a", "payload": text, "independent": True} for text in "xy"]
    assert await fail(api, 409, events) == ([0], [1])


async def test_an_independent_replacement_is_recognized_in_another_batch(api):
    events = half_bad({}, independent=True, replace=True, idempotency_key="call")
    first = (await api.post(BATCH, events=events))["results"]
    again = (await api.post(BATCH, events=events[3:]))["results"]
    assert [one["offset"] for one in again] == [one["offset"] for one in first[3:]]


async def test_a_slow_batch_breaks_off_after_some_progress(api, monkeypatch):
    monkeypatch.setattr(publishing, "_INDEPENDENT_S", 0)
    assert await fail(api, 503, half_bad({}, independent=True, replace=True)) == ([0], [])
