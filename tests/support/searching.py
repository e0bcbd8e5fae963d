"""Search files for payloads, which a packed segment holds only in compressed form."""

from chronosdb.wal.packed import PackedReader, read_packing


def searchable(data):
    """Return a file's bytes, unpacked if it is a packed segment."""
    data = bytes(data)

    def pread(n, pos):
        return data[pos : pos + n]

    packing = read_packing(pread)
    return data if packing is None else PackedReader(pread, packing).pread(packing.plain_bytes, 0)
