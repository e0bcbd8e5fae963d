"""The KeyValue contract for both stores, and LevelDB's handling of corrupt files."""

import os
import resource
import shutil
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chronosdb.wal import DiskFull, KeyValue, LevelKV, MemoryKV, ViewsCorrupt, ViewsUnavailable
from chronosdb.wal.kv import after_prefix
from chronosdb.wal.level_kv import plyvel

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.fixture(params=["memory", "memory part", "level", "level part"])
def kv(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[KeyValue]:
    """A store, or a namespace with other keys on both sides."""
    store: KeyValue
    if request.param.startswith("memory"):
        store = MemoryKV()
    else:
        store = LevelKV.open_or_rebuild(str(tmp_path / "views"))
    if request.param.endswith("part"):
        outside = [(b"o", b"1"), (b"ns", b"2"), (b"nt/a", b"3"), (b"z", b"4")]
        store.write(outside)
        yield store.namespaced(b"ns/")
        assert [pair for pair in store.scan() if not pair[0].startswith(b"ns/")] == sorted(outside)
    else:
        yield store
    store.close()


def test_get_returns_written_values(kv):
    kv.write([(b"a", b"1"), (b"b", b""), (b"\x00", b"\xff")])
    assert kv.get(b"a") == b"1"
    assert kv.get(b"b") == b""
    assert kv.get(b"c") is None
    assert kv.get_many([b"\x00", b"x", b"a"]) == [b"\xff", None, b"1"]
    kv.write([(b"a", b"2")], [b"b"])
    assert kv.get_many([b"a", b"b"]) == [b"2", None]


def test_a_key_put_and_deleted_in_one_batch_is_gone(kv):
    kv.write([(b"a", b"1")], [b"a", b"never there"])
    assert kv.get(b"a") is None
    assert list(kv.scan()) == []


def test_a_batch_that_fails_half_way_changes_nothing(kv):
    def broken() -> Iterator[tuple[bytes, bytes]]:
        yield b"a", b"1"
        raise RuntimeError("half way")

    with pytest.raises(RuntimeError, match="half way"):
        kv.write(broken())
    assert list(kv.scan()) == []


def test_a_scan_is_in_key_order_and_half_open(kv):
    keys = [b"", b"a", b"a\x00", b"b", b"\xff", b"\xff\xff"]
    kv.write((key, key) for key in reversed(keys))
    assert [key for key, _ in kv.scan()] == keys
    assert [key for key, _ in kv.scan(b"a", b"b")] == [b"a", b"a\x00"]
    assert [key for key, _ in kv.scan(b"b")] == [b"b", b"\xff", b"\xff\xff"]
    assert list(kv.scan(b"b", b"a")) == []


def test_a_scan_does_not_see_later_writes(kv):
    kv.write([(b"a", b"1"), (b"c", b"1")])
    scan = kv.scan()
    first = next(scan)
    kv.write([(b"b", b"2"), (b"c", b"2")], [b"a"])
    assert [first, *scan] == [(b"a", b"1"), (b"c", b"1")]


def test_last_returns_the_highest_key(kv):
    assert kv.last() is None
    kv.write([(b"b", b"1"), (b"a\xff", b"2"), (b"", b"3")])
    assert kv.last() == b"b"
    kv.write((), [b"b"])
    assert kv.last() == b"a\xff"


def test_a_range_is_deleted_and_nothing_else(kv):
    kv.write((b"%05d" % n, b"") for n in range(25_000))
    kv.delete_range(b"00010", b"24990")
    assert len(list(kv.scan())) == 20
    kv.delete_range(b"24995")
    assert len(list(kv.scan())) == 15


def test_a_namespace_of_a_namespace_has_both_prefixes(kv):
    part = kv.namespaced(b"x").namespaced(b"y")
    part.write([(b"1", b"one")])
    part.close()
    assert kv.get(b"xy1") == b"one"
    assert list(part.scan()) == [(b"1", b"one")]
    part.delete_range(b"")
    assert part.get_many([b"1"]) == [None]
    assert part.get(b"1") is None


@pytest.mark.long
@given(st.binary(max_size=3), st.binary(max_size=5))
def test_after_prefix_bounds_all_keys_with_the_prefix(prefix, key):
    stop = after_prefix(prefix)
    assert (prefix <= key and (stop is None or key < stop)) == key.startswith(prefix)


keys = st.binary(max_size=2)
batches = st.lists(
    st.tuples(
        st.lists(st.tuples(keys, st.binary(max_size=2)), max_size=4), st.lists(keys, max_size=3)
    ),
    max_size=10,
)


@pytest.mark.long
@settings(max_examples=60)
@given(batches, keys, keys)
def test_a_memory_view_is_a_sorted_dict(batches, start, stop):
    kv = MemoryKV()
    model = dict[bytes, bytes]()
    for puts, deletes in batches:
        kv.write(puts, deletes)
        model.update(puts)
        for key in deletes:
            model.pop(key, None)
        assert list(kv.scan(start, stop)) == sorted(
            (key, value) for key, value in model.items() if start <= key < stop
        )


def test_a_level_view_survives_a_restart(tmp_path):
    path = str(tmp_path / "views")
    kv = LevelKV.open_or_rebuild(path)
    assert not kv.rebuilt
    kv.write([(b"a", b"1")])
    kv.close()
    again = LevelKV.open_or_rebuild(path)
    assert not again.rebuilt
    assert again.get(b"a") == b"1"
    again.close()


@pytest.mark.parametrize("existed", [False, True])
def test_only_its_owner_can_enter_a_level_view(tmp_path, existed):
    path = tmp_path / "views"
    if existed:
        LevelKV.open_or_rebuild(str(path)).close()
        path.chmod(0o755)
    LevelKV.open_or_rebuild(str(path)).close()
    assert path.stat().st_mode & 0o777 == 0o700


def filled(path: Path) -> None:
    kv = LevelKV.open_or_rebuild(str(path), write_buffer_bytes=64 * 1024)
    for first in range(0, 20_000, 1000):
        kv.write((b"%06d" % n, b"v" * 50) for n in range(first, first + 1000))
    kv.close()


@pytest.mark.parametrize("victim", ["MANIFEST-*", "CURRENT"])
def test_a_store_with_corrupt_metadata_is_emptied(tmp_path, victim):
    path = tmp_path / "views"
    filled(path)
    for file in path.glob(victim):
        file.write_bytes(b"rubbish")
    kv = LevelKV.open_or_rebuild(str(path))
    assert kv.rebuilt
    assert kv.namespaced(b"x").rebuilt
    assert list(kv.scan()) == []
    kv.write([(b"a", b"1")])
    assert kv.get(b"a") == b"1"
    kv.close()


def test_a_store_with_a_missing_table_is_emptied(tmp_path):
    path = tmp_path / "views"
    filled(path)
    next(path.glob("*.ldb")).unlink()
    kv = LevelKV.open_or_rebuild(str(path))
    assert kv.rebuilt
    kv.close()


def test_a_corrupt_table_raises_instead_of_returning_wrong_data(tmp_path):
    path = tmp_path / "views"
    filled(path)
    for table in path.glob("*.ldb"):
        data = bytearray(table.read_bytes())
        data[len(data) // 3] ^= 0xFF
        table.write_bytes(data)
    kv = LevelKV.open_or_rebuild(str(path))
    with pytest.raises(ViewsCorrupt, match="rebuilds them from the logs"):
        list(kv.scan())
    with pytest.raises(ViewsCorrupt):
        kv.get_many(b"%06d" % n for n in range(20_000))
    kv.close()


def test_a_store_without_current_is_emptied(tmp_path):
    filled(tmp_path)
    (tmp_path / "CURRENT").unlink()
    with closing(LevelKV.open_or_rebuild(str(tmp_path))) as kv:
        assert kv.rebuilt
        assert list(kv.scan()) == []


def test_a_store_with_an_unreadable_manifest_is_emptied(tmp_path):
    filled(tmp_path)
    [manifest] = tmp_path.glob("MANIFEST-*")
    manifest.unlink()
    manifest.symlink_to("/proc/self/mem")  # Address 0 is unmapped: EIO, as from a bad sector.
    with closing(LevelKV.open_or_rebuild(str(tmp_path))) as kv:
        assert kv.rebuilt


@pytest.mark.parametrize(
    "operation",
    [lambda kv: list(kv.scan()), lambda kv: kv.last(), lambda kv: kv.delete_range(b"")],
    ids=["scan", "last", "delete_range"],
)
@pytest.mark.parametrize("rows", [1, 3])
def test_a_corrupt_last_block_is_raised_and_reported(tmp_path, rows, operation):
    with closing(LevelKV.open_or_rebuild(str(tmp_path))) as kv:
        kv.write((b"ns%d" % n, b"v" * 5000) for n in range(rows))
    LevelKV.open_or_rebuild(str(tmp_path)).close()  # Opening turns LevelDB's log into a table.
    [table] = tmp_path.glob("*.ldb")
    table.write_bytes(b"vvvw".join(table.read_bytes().rsplit(b"vvvv", 1)))
    reported = []
    with closing(LevelKV.open_or_rebuild(str(tmp_path))) as kv:
        kv.on_corruption(reported.append)
        with pytest.raises(ViewsCorrupt, match="checksum") as raised:
            operation(kv.namespaced(b"ns"))
    assert reported == [raised.value]


def test_a_deleted_namespace_is_compacted(tmp_path):
    filled(tmp_path)
    with closing(LevelKV.open_or_rebuild(str(tmp_path))) as kv:
        kv.namespaced(b"0").delete_range(b"")
        assert list(kv.scan()) == []
    assert sum(file.stat().st_size for file in tmp_path.glob("0*")) < 1000


def test_a_view_in_use_is_not_destroyed(tmp_path):
    path = str(tmp_path / "views")
    kv = LevelKV.open_or_rebuild(path)
    kv.write([(b"a", b"1")])
    with pytest.raises(ViewsUnavailable):
        LevelKV.open_or_rebuild(path)
    with pytest.raises(ViewsCorrupt):
        LevelKV.destroy(path)
    assert kv.get(b"a") == b"1"
    kv.write([(b"b", b"2")])
    kv.close()
    again = LevelKV.open_or_rebuild(path)
    assert list(again.scan()) == [(b"a", b"1"), (b"b", b"2")]
    again.close()


def test_running_out_of_descriptors_at_open_keeps_the_store(tmp_path):
    path = tmp_path / "views"
    filled(path)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    first_free = os.dup(0)
    os.close(first_free)
    refused = 0
    for more in range(limits[0] - first_free):  # Higher descriptors may be in use.
        resource.setrlimit(resource.RLIMIT_NOFILE, (first_free + more, limits[1]))
        try:
            kv = LevelKV.open_or_rebuild(str(path))
        except ViewsUnavailable as error:
            assert "Too many open files" in str(error)  # noqa: PT017 - not always raised
            refused += 1
        else:
            break
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert refused > 3
    assert not kv.rebuilt
    assert len(list(kv.scan())) == 20_000
    kv.close()


def test_running_out_of_descriptors_in_a_scan_is_not_corruption(tmp_path):
    path = tmp_path / "views"
    filled(path)
    kv = LevelKV.open_or_rebuild(str(path))
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
    try:
        with pytest.raises(ViewsUnavailable, match="Too many open files"):
            list(kv.scan())
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    kv.close()


def test_a_destroyed_view_is_empty(tmp_path):
    path = str(tmp_path / "views")
    kv = LevelKV.open_or_rebuild(path)
    kv.write([(b"a", b"1")])
    kv.close()
    LevelKV.destroy(path)
    again = LevelKV.open_or_rebuild(path)
    assert list(again.scan()) == []
    assert not again.rebuilt
    again.close()


def test_an_unusable_path_raises_a_clear_error(tmp_path):
    (tmp_path / "views").write_bytes(b"a file")
    with pytest.raises(ViewsUnavailable, match="cannot open"):
        LevelKV.open_or_rebuild(str(tmp_path / "views"))


def test_every_batch_is_synced(tmp_path, monkeypatch):
    kv = LevelKV.open_or_rebuild(str(tmp_path / "views"))
    begin = kv._db.write_batch
    synced = list[bool]()

    def write_batch(*, sync: bool = False, **options: bool) -> object:
        synced.append(sync)
        return begin(sync=sync, **options)

    monkeypatch.setattr(
        kv, "_db", SimpleNamespace(write_batch=write_batch, raw_iterator=kv._db.raw_iterator)
    )
    kv.namespaced(b"x").write([(b"a", b"1")])
    kv.delete_range(b"")
    assert synced == [True, True]


def test_plyvel_errors_are_translated():
    class Broken:
        def get(self, _: bytes, **_options: bool) -> bytes:
            raise plyvel.IOError("gone")

    kv = LevelKV(Broken(), owner=False, rebuilt=False)
    with pytest.raises(ViewsCorrupt, match="cannot read the views: gone"):
        kv.get(b"a")


def test_a_store_is_not_compacted_on_a_full_disk(tmp_path, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: SimpleNamespace(free=0))
    store = LevelKV.open_or_rebuild(str(tmp_path / "views"))
    with closing(store), pytest.raises(DiskFull):
        store.compact(b"a", b"z")


def test_a_failed_write_is_translated():
    def write_batch(**_options: bool) -> None:
        raise plyvel.IOError("gone")

    kv = LevelKV(SimpleNamespace(write_batch=write_batch), owner=False, rebuilt=False)
    with pytest.raises(ViewsCorrupt, match="cannot write the views: gone"):
        kv.write([(b"a", b"1")])
