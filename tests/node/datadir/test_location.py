"""A new store never hides one directly above or below it."""

import pytest

from chronosdb.node.configuration.config import ConfigError
from chronosdb.node.datadir.location import check_not_nested
from chronosdb.wal import OsDisk

LAYOUTS = [("identity", "raft"), ("raft", "partitions"), ("workers", "worker-1")]


def store(path, names=LAYOUTS[0]):
    for name in names:
        (path / name).mkdir(parents=True)


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize(("old", "new"), [(".", "./chronos-data"), ("chronos-data", ".")])
def test_the_refusal_names_the_existing_store(tmp_path, monkeypatch, layout, old, new):
    monkeypatch.chdir(tmp_path)
    store(tmp_path / old, layout)
    with pytest.raises(ConfigError, match=rf"--data-dir {tmp_path / old}\. "):
        check_not_nested(OsDisk(), new)


@pytest.mark.parametrize("opened", ["a", "a/chronos-data", "b", "a/x/y"])
def test_existing_stores_and_distant_ones_are_allowed(tmp_path, opened):
    store(tmp_path / "a")
    store(tmp_path / "a/chronos-data")
    assert check_not_nested(OsDisk(), str(tmp_path / opened)) is None


@pytest.mark.parametrize("name", ["lock", "workers.lock"])
def test_a_second_node_may_live_below_a_running_one(tmp_path, name):
    store(tmp_path)
    lock = OsDisk().lock(str(tmp_path / name))
    assert check_not_nested(OsDisk(), str(tmp_path / "staging")) is None
    lock.release()
    with pytest.raises(ConfigError):
        check_not_nested(OsDisk(), str(tmp_path / "staging"))


def test_a_replaced_node_starts_beside_its_old_data(tmp_path):
    store(tmp_path / "damaged")
    store(tmp_path, ["raft/charter"])
    assert check_not_nested(OsDisk(), str(tmp_path)) is None


def test_a_projects_folders_are_no_store(tmp_path):
    store(tmp_path, ("raft", "workers"))
    assert check_not_nested(OsDisk(), str(tmp_path / "chronos-data")) is None
