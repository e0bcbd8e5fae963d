"""The files of a metadata directory, and the examples in FORMAT.md."""

import re
from itertools import product
from pathlib import Path

import pytest

from chronosdb.raft.disk.hard_state import MAGIC as BALLOT_MAGIC
from chronosdb.raft.disk.hard_state import HardState
from chronosdb.raft.disk.record import Entry, journal_image
from chronosdb.raft.disk.sealed import seal, unseal
from chronosdb.raft.disk.snapshot import Snapshot, decode_snapshot, encode_snapshot
from chronosdb.raft.disk.store import Store
from chronosdb.raft.errors import StorageCorruptError
from tests.raft.fake_storage import MemoryStorage

SNAPSHOT = Snapshot([1], Entry(b"\x01", 2, 1), Entry(b"\x01", 1, 0), ("n1",))


def _full() -> MemoryStorage:
    storage = MemoryStorage()
    store = Store.open(storage, "d")
    store.snapshots.save(SNAPSHOT)
    return storage


@pytest.mark.parametrize("present", list(product([False, True], repeat=3)))
def test_every_combination_of_missing_files(present):
    storage = _full()
    for name, exists in zip(("ballot", "journal", "snapshot"), present, strict=True):
        if not exists:
            del storage.files[f"d/{name}"]
    opens = {(False, False, False), (True, False, False), (True, True, False), (True, True, True)}
    if present in opens:
        store = Store.open(storage, "d")
        assert (store.recovered == SNAPSHOT) == present[2]
        assert "d/journal" in storage.files
    else:
        before = dict(storage.files)
        with pytest.raises(StorageCorruptError, match="found only"):
            Store.open(storage, "d")
        assert storage.files == before


def test_a_vote_is_durable_and_fixed_within_its_term(storage):
    hard_state = HardState.create(storage, "b")
    hard_state.record(3, "n2")
    again = HardState.open(storage.after_power_cut(), "b")
    assert again.term == 3
    assert again.voted_for == "n2"
    for term, vote in ((3, "n1"), (2, None)):
        with pytest.raises(AssertionError):
            hard_state.record(term, vote)


def test_a_failed_write_does_not_record_the_vote():
    storage = MemoryStorage(fail_at=2)
    hard_state = HardState.create(storage, "b")
    with pytest.raises(OSError, match="b"):
        hard_state.record(3, "n2")
    assert hard_state.term == 0


def test_a_snapshot_reads_back():
    assert decode_snapshot(encode_snapshot(SNAPSHOT), "s") == SNAPSHOT


@pytest.mark.parametrize("payload", [b"", b"\xc1", b"\x90", b"\x94\x01\x02\x03\x04"])
def test_a_valid_checksum_with_invalid_content_is_corrupt(payload):
    with pytest.raises(StorageCorruptError, match="not a snapshot"):
        decode_snapshot(seal(b"CHRONSNP", 1, payload), "s")


def test_unsealing_names_file_and_fault():
    image = seal(b"CHRONBAL", 1, b"payload")
    assert unseal(b"CHRONBAL", 1, image, "b") == b"payload"
    for data, fault in ((image[:10], "too short"), (image[:-1], "checksum"), (b"", "too short")):
        with pytest.raises(StorageCorruptError, match=f"b: .*{fault}"):
            unseal(b"CHRONBAL", 1, data, "b")
    with pytest.raises(StorageCorruptError, match="wrong file type"):
        unseal(b"CHRONSNP", 1, image, "b")
    with pytest.raises(StorageCorruptError, match="format 1, this version reads 2"):
        unseal(b"CHRONBAL", 2, image, "b")


def test_the_examples_in_the_format_document_match():
    text = (Path(__file__).parents[2] / "raft" / "FORMAT.md").read_text()
    blocks = re.findall(r"```hex\n(.*?)```", text, re.DOTALL)
    shown = [bytes.fromhex(re.sub(r"#.*", "", block)) for block in blocks]
    assert shown == [
        seal(BALLOT_MAGIC, 1, bytes.fromhex("9203a26e31")),
        journal_image([Entry(b"\x01", 1, 0), Entry(b"\x01", 2, 3)]),
    ]
