"""`SortedMap` against a dict."""

import random

import pytest

from chronosdb.raft import SortedMap
from chronosdb.raft.machine import sorted_map


@pytest.mark.parametrize("seed", range(5))
def test_versions_and_their_differences_match_a_dict(monkeypatch, seed):
    monkeypatch.setattr(sorted_map, "_LEAF_MAX", 4)
    rng = random.Random(seed)
    model = {f"k{n}": f"first {n}" for n in rng.sample(range(40), 5 * seed)}
    versions = [(SortedMap(model.items()), model)]
    for step in range(600):
        current, model = versions[-1]
        key = f"k{rng.randrange(40)}"
        if rng.random() < (0.9, 0.03)[step // 150 % 2]:
            current = current.with_item(key, f"v{step}")
            model = model | {key: f"v{step}"}
        elif key in model:
            current = current.without(key)
            model = {k: v for k, v in model.items() if k != key}
        older, was = rng.choice(versions)
        versions.append((current, model))
        assert list(older.items()) == sorted(was.items())
        assert len(older) == len(was)
        assert list(current.after(key)) == [model[k] for k in sorted(model) if k > key]
        pairs = [(was.get(k), model.get(k)) for k in was | model if was.get(k) != model.get(k)]
        assert sorted(current.changes_since(older), key=str) == sorted(pairs, key=str)
