"""Bad sectors and flipped bits in one node's logs, for the scrub and the replicas to repair."""

from collections.abc import Iterator

from chronosdb.node.app.clustered import ClusterMode
from chronosdb.node.replication.replica import Replica
from chronosdb.testing.machine import DATA_DIR
from chronosdb.testing.random_source import Random
from chronosdb.wal import DataDir, layout
from chronosdb.wal.segment import file_position
from tests.simulation.computer import Computer
from tests.simulation.supervisor import Supervisor
from tests.simulation.world import World
from tests.support.packing import content, is_packed, is_spare, pack_at_once


def corrupt_log(world: World, supervisor: Supervisor, random: Random) -> None:
    """Corrupt a random log position on `keeper`'s node, if two other nodes have the segment."""
    if world.swarm.splits:
        _pack_one(supervisor.computer, random)
    others = [list(_segments(one)) for one in world.computers if one is not supervisor.computer]
    places = [
        place
        for place in _segments(supervisor.computer)
        if sum(place in held for held in others) >= 2
    ]
    if not places:
        return
    disk = supervisor.computer.disk
    packed = [(path, len(data)) for path, _ in places if is_packed(data := content(disk, path))]
    path, size = random.choice(packed if packed and random.random() < 0.7 else places)
    size = dict(packed).get(path, size)
    position = random.randrange(size)
    damage = random.choice((disk.break_sector, disk.flip_bit))
    if (path, size) in packed:
        if damage == disk.flip_bit and is_spare(content(disk, path), position):
            return
        world.trace.fault("packed segment damaged")
    if damage == disk.break_sector:
        supervisor.excused = True  # an append to that block fails, which stops the node
    world.trace.say(supervisor.computer.name, damage.__name__, path, position, "of", size)
    world.bad_disk = supervisor.computer.name
    damage(path, position)


def _pack_one(computer: Computer, random: Random) -> None:
    """Pack a sealed segment, because a split's own packing often comes after the faults."""
    disk = computer.disk
    sealed = [
        (replica.log, segment)
        for replica in _replicas(computer)
        if replica.log and not replica.log_lock.is_held
        for segment in replica.log.segments()[:-1]
    ]
    if sealed:
        log, segment = random.choice(sealed)
        path = layout.segment_path(log.directory, segment.start.lsn)
        is_settled = disk.exists(path) and not any(path in names for names in disk._pending_names)
        if is_settled and not is_packed(content(disk, path)) and not disk.has_media_errors(path):
            pack_at_once(log, segment.start.lsn, segment.end.lsn)


def _replicas(computer: Computer) -> list[Replica]:
    member = computer.node.mode if computer.node and computer.serves else None
    return member.replica_manager.replicas() if isinstance(member, ClusterMode) else []


def unrepaired(world: World) -> Iterator[str]:
    """Name the segments in use that are still corrupt."""
    for computer in world.computers:
        for path, _ in _segments(computer):
            if computer.disk.has_media_errors(path):
                yield f"{computer.name} has not repaired {path}"


def _segments(computer: Computer) -> Iterator[tuple[str, int]]:
    """Yield the path and used size of each segment that has records, all of them committed."""
    for replica in _replicas(computer):
        directory = DataDir(DATA_DIR).partition(replica.identity.directory)
        for segment in replica.log.segments() if replica.log else ():
            start, end = segment.start.lsn, segment.end.lsn
            path = layout.segment_path(directory, start)
            if start < end <= replica.high_watermark and computer.disk.exists(path):
                yield path, file_position(start, end)
