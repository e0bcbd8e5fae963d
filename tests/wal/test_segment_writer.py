"""Small writes fill the preallocated space ahead of them with zeros."""

from chronosdb.wal import LogOptions
from chronosdb.wal.segment import file_position
from chronosdb.wal.segment_writer import SegmentWriter
from tests.support.memory_disk import MemoryDisk


class SpiedFile:
    """A file that notes the end and the size of each write."""

    def __init__(self):
        self.file = MemoryDisk().open("/segment", create=True)
        self.ends = []
        self.sizes = []

    def __getattr__(self, name):
        return getattr(self.file, name)

    def pwrite(self, buffers, pos):
        self.sizes.append(sum(map(len, buffers)))
        self.ends.append(pos + self.sizes[-1])
        self.file.pwrite(buffers, pos)


def written(size, count):
    file = SpiedFile()
    writer = SegmentWriter(lambda: file, 0, 0, LogOptions())
    for number in range(count):
        writer.reserve(size, lambda: 1 << 40)
        allocated = file.size()
        writer.write([bytes([1 + number % 255]) * size], size)
        assert file.size() == allocated
    return file


def test_few_small_writes_reach_unwritten_space():
    file = written(1000, 2000)
    furthest = extending = 0
    for end in file.ends:
        extending += end > furthest
        furthest = max(furthest, end)
    assert extending <= 30


def test_zeros_overwrite_no_record():
    file = written(1000, 600)
    expected = b"".join(bytes([1 + number % 255]) * 1000 for number in range(600))
    assert file.pread(file.size(), file_position(0, 0)).rstrip(b"\0") == expected


def test_a_quiet_log_writes_at_most_twice_its_records():
    assert sum(written(300, 3).sizes) <= 2 * 900


def test_large_writes_add_no_zeros():
    assert written(100_000, 10).sizes == [100_000] * 10
