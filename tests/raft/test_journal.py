"""Journal durability, truncation and compaction under crashes."""

import struct
from zlib import crc32

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from chronosdb.raft.disk.journal import Journal
from chronosdb.raft.disk.record import Entry, encode_group, journal_image, scan
from chronosdb.raft.errors import MetadataFailedError, StorageCorruptError
from tests.raft.fake_storage import MemoryStorage, PowerCutError


def _entry(index: int, term: int = 1, size: int = 5) -> Entry:
    return Entry(bytes([index % 256]) * size, index, term)


def _journal(storage: MemoryStorage, entries: range | list[int] = range(1, 4)) -> Journal:
    journal = Journal.create(storage, "j")
    for index in entries:
        journal.append(_entry(index))
    journal.sync()
    return journal


def _indices(storage: MemoryStorage) -> list[int]:
    return [e.idx for e in Journal.open(storage, "j").entries]


def test_synced_entries_survive_a_power_cut_and_others_do_not(storage):
    journal = _journal(storage)
    journal.append(_entry(4))
    assert _indices(storage.after_power_cut()) == [1, 2, 3]
    journal.sync()
    assert _indices(storage.after_power_cut()) == [1, 2, 3, 4]


def test_a_group_torn_at_any_byte_leaves_a_prefix():
    base = _journal(MemoryStorage())
    records, end = encode_group([_entry(4), _entry(5)], base._end)
    for landed in range(end - base._end + 1):
        storage = MemoryStorage(fail_at=5, landed=landed)  # two calls each to create and to fill
        journal = _journal(storage)
        journal.append(_entry(4))
        journal.append(_entry(5))
        with pytest.raises(PowerCutError):
            journal.sync()
        survivor = storage.after_power_cut()
        reopened = Journal.open(survivor, "j")
        whole = 3 + (landed >= len(records[0])) + (landed == sum(map(len, records)))
        assert reopened.last_index == whole
        reopened.append(_entry(whole + 1))
        reopened.sync()
        assert _indices(survivor.after_power_cut())[-1] == whole + 1


def test_a_group_whose_first_page_was_lost_is_a_torn_tail(storage):
    journal = _journal(storage)
    end = journal._end
    for index in (4, 5):
        journal.append(_entry(index))
    journal.sync()
    data = storage.files["j"].cached
    storage.files["j"].cached = data[:end] + bytes(20) + data[end + 20 :]
    assert _indices(storage) == [1, 2, 3]


def test_corruption_before_a_later_sync_is_detected_at_every_byte(storage):
    journal = _journal(storage)
    end = journal._end
    journal.append(_entry(4))
    journal.sync()
    data = storage.files["j"].cached
    for position in range(end):
        storage.files["j"].cached = (
            data[:position] + bytes([data[position] ^ 1]) + data[position + 1 :]
        )
        with pytest.raises(StorageCorruptError):
            Journal.open(storage, "j")
    assert storage.files["j"].durable == data  # nothing was truncated


def test_a_truncated_compacted_file_is_corrupt():
    image = journal_image([_entry(7), _entry(8)])
    for length in range(len(image)):
        with pytest.raises(StorageCorruptError):
            scan(image[:length], "j")
    assert scan(image, "j").end == len(image)


def test_a_misplaced_record_is_invalid():
    image = journal_image([_entry(1)])
    record = image[24:]
    assert scan(image + record, "j").entries == [_entry(1)]


def test_a_command_that_looks_like_a_record_is_only_a_command():
    inner = b"".join(encode_group([_entry(9)], 5_000)[0])
    image = journal_image([Entry(inner, 1, 1)])
    assert scan(image, "j").entries == [Entry(inner, 1, 1)]
    torn = journal_image([]) + image[24:-1]
    assert scan(torn, "j").entries == []


@pytest.mark.parametrize("index", [1, 5, 100])
def test_an_index_gap_is_corruption(index):
    image = journal_image([_entry(2), _entry(3)])
    records, _ = encode_group([_entry(index)], len(image))
    with pytest.raises(StorageCorruptError, match="does not follow"):
        scan(image + records[0], "j")


def test_truncated_and_readded_entries_stay_durable(storage):
    """PySyncObj truncates and re-adds committed entries; a crash must not lose them."""
    journal = _journal(storage, range(1, 8))
    size = len(storage.files["j"].durable)
    journal.truncate_from(2)
    journal.truncate_from(1)
    assert journal.last_index == 1
    for index in (2, 3, 4):
        journal.append(_entry(index))
        journal.sync()
        assert _indices(storage.after_power_cut()) == [1, 2, 3, 4, 5, 6, 7]
    assert len(storage.files["j"].durable) == size


def test_restore_returns_entries_that_were_not_replaced(storage):
    journal = _journal(storage, range(1, 6))
    journal.truncate_from(1)
    journal.append(_entry(2))
    assert journal.restore() == [_entry(3), _entry(4), _entry(5)]
    assert journal.last_index == 5
    journal.truncate_from(2)
    journal.append(_entry(3, term=2))
    assert journal.restore() == []
    assert journal.last_index == 3


def test_a_conflicting_entry_replaces_all_that_follow_in_one_write(storage):
    journal = _journal(storage, range(1, 6))
    journal.truncate_from(2)
    journal.append(_entry(3, term=2))
    assert _indices(storage.after_power_cut()) == [1, 2, 3, 4, 5]
    journal.sync()
    reopened = Journal.open(storage.after_power_cut(), "j")
    assert [(e.idx, e.term) for e in reopened.entries] == [(1, 1), (2, 1), (3, 2)]


def test_compaction_keeps_restorable_entries(storage):
    journal = _journal(storage, range(1, 8))
    journal.truncate_from(5)
    journal.drop_before(2)
    journal.sync()
    assert _indices(storage.after_power_cut()) == [3, 4, 5, 6, 7]


def test_compaction_is_atomic():
    for landed, expected in ((0, [1, 2, 3]), (1, [2, 3])):
        storage = MemoryStorage(fail_at=5, landed=landed)
        journal = _journal(storage)
        journal.drop_before(1)
        with pytest.raises(PowerCutError):
            journal.sync()
        assert _indices(storage.after_power_cut()) == expected


def test_align_keeps_entries_after_the_snapshot(storage):
    journal = _journal(storage, range(1, 8))
    journal.align(_entry(3), _entry(4))
    assert _indices(storage.after_power_cut()) == [3, 4, 5, 6, 7]
    assert journal.committed_floor == 4
    with pytest.raises(StorageCorruptError, match="after its snapshot"):
        journal.align(_entry(1), _entry(2))
    journal.align(_entry(20), _entry(21))
    assert _indices(storage.after_power_cut()) == [20, 21]


def test_a_snapshot_of_another_term_replaces_the_journal(storage):
    journal = _journal(storage, range(1, 8))
    journal.align(_entry(3), _entry(4, term=2))
    assert [(e.idx, e.term) for e in Journal.open(storage, "j").entries] == [(3, 1), (4, 2)]


def test_a_failed_sync_rejects_further_writes():
    journal = _journal(MemoryStorage(fail_at=5))
    journal.append(_entry(4))
    with pytest.raises(PowerCutError):
        journal.sync()
    for call in (journal.sync, lambda: journal.append(_entry(5))):
        with pytest.raises(MetadataFailedError):
            call()


def test_close_writes_nothing(storage):
    journal = _journal(storage, range(1, 4))
    calls = storage.calls
    journal.append(_entry(4))
    journal.close()
    assert storage.calls == calls
    assert Journal.open(storage, "j").last_index == 3


def test_open_rewrites_the_tail_after_an_fsync_error(disk):
    """The kernel marks the unwritten pages clean, so another sync alone would skip them."""
    disk.mkdir("d")
    journal = Journal.create(disk, "d/j")
    journal.append(_entry(1))
    journal.sync()
    journal.append(_entry(2))
    disk.fail_at(2)  # the write before succeeds
    with pytest.raises(OSError, match="Input/output"):
        journal.sync()
    journal.close()
    reopened = Journal.open(disk, "d/j")
    assert reopened.last_index == 2
    reopened.append(_entry(3))
    reopened.sync()
    disk.crash()
    assert [e.idx for e in Journal.open(disk, "d/j").entries] == [1, 2, 3]


def test_another_format_version_is_refused():
    rest = struct.pack("<IQ", 9, 24)
    with pytest.raises(StorageCorruptError, match="format 9, this version reads 1"):
        scan(b"CHRONJRN" + struct.pack("<I", crc32(rest)) + rest, "j")


class JournalModel(RuleBasedStateMachine):
    """Compares the journal with a list, across crashes."""

    def __init__(self) -> None:
        super().__init__()
        self.storage = MemoryStorage()
        self.journal = Journal.create(self.storage, "j")
        self.synced: list[Entry] = []
        self.model: list[Entry] = []
        self.term = 1

    @rule(count=st.integers(1, 4), size=st.integers(1, 60))
    def append(self, count: int, size: int) -> None:
        for _ in range(count):
            entry = _entry(self.model[-1].idx + 1 if self.model else 1, self.term, size)
            self.model.append(entry)
            self.journal.append(entry)

    @precondition(lambda self: len(self.model) > 2)
    @rule(data=st.data(), same=st.booleans())
    def replace(self, data: st.DataObject, same: bool) -> None:
        """Truncate, and add some of the same entries again or one of a later term."""
        at = data.draw(st.integers(1, len(self.model) - 1))
        self.journal.truncate_from(at)
        if same:
            again = self.model[at : data.draw(st.integers(at, len(self.model)))]
        else:
            self.term += 1
            again = [_entry(self.model[at].idx, self.term)]
            self.model[at:] = again
        for entry in again:
            self.journal.append(entry)
        self.journal.restore()

    @precondition(lambda self: len(self.model) > 1)
    @rule(data=st.data())
    def compact(self, data: st.DataObject) -> None:
        at = data.draw(st.integers(0, len(self.model) - 1))
        self.journal.drop_before(at)
        del self.model[:at]

    @rule()
    def sync(self) -> None:
        self.journal.sync()
        self.synced = list(self.model)

    @rule(power=st.booleans())
    def crash(self, power: bool) -> None:
        self.storage = self.storage.after_power_cut() if power else self.storage.after_kill()
        self.journal = Journal.open(self.storage, "j")
        assert self.journal.entries == self.synced
        self.model = list(self.synced)

    @invariant()
    def agrees(self) -> None:
        assert self.journal.entries == self.model


JournalModel.TestCase.settings = settings(max_examples=80, stateful_step_count=30, deadline=None)
TestJournalModel = JournalModel.TestCase
