"""Packs segments for tests, above all for the second run that `segment_kind` gives a test.

Tests name places by their positions in the plain file. In that run, their damage goes to the
bytes of the packed file that stand for those places.
"""

from contextlib import closing, suppress
from itertools import pairwise

from chronosdb.node.backup.exporter import Exporter
from chronosdb.node.runtime.disk.disk_watch import WatchedDisk
from chronosdb.testing.memory_disk import Inode, MemoryDisk
from chronosdb.wal import DiskFull, Log, layout
from chronosdb.wal.packed import BLOCK_BYTES, PackedWriter
from chronosdb.wal.segment import file_position
from chronosdb.wire.errors import ChronosError
from tests.support.searching import searchable

#: Where a packed file's table of blocks begins.
TABLE_AT = 32


def pack(log, base_lsn, tag=1):
    """Pack a segment, and seal it first if it is open."""
    with closing(log.copy_segment(base_lsn, tag=tag)) as copy:
        list(copy.build(()))
        log.install(copy)


def block_bounds(data):
    """Return the position of each block in a packed file, and the end of the last."""
    first = int.from_bytes(data[TABLE_AT : TABLE_AT + 8], "little")
    return [int.from_bytes(data[at : at + 8], "little") for at in range(TABLE_AT, first, 8)]


def faults(data):
    """Yield the name and action of a fault for each header field, table entry and block of a file."""
    bounds = block_bounds(data)
    fields = {"magic": 0, "version": 4, "tag": 8, "plain size": 12, "packed size": 20, "crc": 28}
    places = fields | {f"table entry {n}": TABLE_AT + 8 * n for n in range(len(bounds))}
    for n, (start, stop) in enumerate(pairwise(bounds)):
        parts = {"flag": start, "count": start + 1, "middle": (start + stop) // 2, "end": stop - 2}
        places |= {f"{part} of block {n}": at for part, at in parts.items()}
    for name, at in places.items():
        yield f"a bit of the {name}", lambda disk, path, at=at: disk.flip_bit(path, at)
    for at in range(0, len(data), 4096):
        zeros = bytes(min(4096, len(data) - at))
        yield f"zeros at {at}", lambda disk, path, at=at, zeros=zeros: disk.damage(path, at, zeros)
        yield f"a bad sector at {at}", lambda disk, path, at=at: disk.break_sector(path, at)
    yield "the loss of its second half", lambda disk, path: disk.resize(path, len(data) // 2)


def _store_packed(disk, path, plain):
    """Change a file in place, without a call that the test could count or make fail."""
    scratch = MemoryDisk()
    writer = PackedWriter(scratch.open("/packed", create=True), 1, len(plain))
    writer.add(bytes(plain))
    packing = writer.finish()
    inode = disk._inode(path)
    inode.cached[:] = inode.durable[:] = scratch.read_file("/packed")
    return packing


def pack_at_once(log, base_lsn, end_lsn):
    """Pack a sealed, durable segment between two steps of its node. Open files stay plain."""
    disk = _disk_of(log)
    path = layout.segment_path(log.directory, base_lsn)
    plain = content(disk, path)[: file_position(base_lsn, end_lsn)]
    disk._names[path] = disk._durable_names[path] = Inode(disk._inode(path).number)
    log._reader.may_be_packed = True
    log._reader.packed = {**log._reader.packed, base_lsn: _store_packed(disk, path, plain)}
    log._reader.close_files()


def _disk_of(log):
    return log.disk._disk if isinstance(log.disk, WatchedDisk) else log.disk


def content(disk, path):
    """Return a file's bytes without its media errors, and without a call that could fail."""
    return bytes(disk._inode(path).cached)


def is_packed(data):
    return data.startswith(b"CHRP")


def is_spare(packed, position):
    """Tell whether `flip_bit` there changes nothing that a packed file holds."""
    flipped = bytearray(packed)
    flipped[position] ^= 1
    return searchable(flipped) == searchable(packed)


def _pack_when_sealed(patch):
    follow = Log._follow

    def follow_and_pack(log, sealed, drafts):
        end_lsn = log.end_lsn
        records = follow(log, sealed, drafts)
        if layout.base_name(log.directory) != "journal":
            pack_at_once(log, sealed.base_lsn, end_lsn)
        return records

    patch.setattr(Log, "_follow", follow_and_pack)


def _seal_for_backups(patch):
    describe_log = Exporter.describe_log

    async def seal_and_describe(exporter, request):
        with suppress(ChronosError, DiskFull):
            partition = exporter._leader(request.log)
            async with partition.log_lock:
                log = partition.history().log
                log.seal(log.last_base_lsn)
        return await describe_log(exporter, request)

    patch.setattr(Exporter, "describe_log", seal_and_describe)


def _redirect_damage(patch):
    damage = MemoryDisk.damage

    def damage_content(disk, path, pos, data):
        if not is_packed(packed := content(disk, path)):
            return damage(disk, path, pos, data)
        plain = bytearray(searchable(packed))
        plain[pos : pos + len(data)] = data
        _store_packed(disk, path, plain)
        return None

    def redirected(strike):
        def strike_block(disk, path, pos):
            if is_packed(packed := content(disk, path)) and pos >= TABLE_AT:
                number, at = divmod(pos, BLOCK_BYTES)
                start, stop = block_bounds(packed)[number : number + 2]
                pos = start + (stop - start) * at // BLOCK_BYTES
                while is_spare(packed, pos):
                    pos -= 1
            strike(disk, path, pos)

        return strike_block

    patch.setattr(MemoryDisk, "damage", damage_content)
    patch.setattr(MemoryDisk, "flip_bit", redirected(MemoryDisk.flip_bit))
    patch.setattr(MemoryDisk, "break_sector", redirected(MemoryDisk.break_sector))


def pack_segments(patch):
    """Pack every segment that is sealed or backed up from now on, and aim damage at its blocks."""
    _pack_when_sealed(patch)
    _seal_for_backups(patch)
    _redirect_damage(patch)
