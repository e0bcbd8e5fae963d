"""Load replica dumps and replica state traces into tables."""

from tests.proof.checker.tables import Observation, Tables


def take_replica(tables: Tables, observation: Observation) -> None:
    """Load a chunk of a replica's records. The last chunk also has its start and end LSN."""
    seen = observation.seen
    log = tables.log(seen["topic"], seen["partition"])
    node = tables.procs.number(seen["node"])
    tables.copied.add(
        len(seen["lsn"]),
        line=observation.line,
        row=range(len(seen["lsn"])),
        log=log,
        node=node,
        lsn=seen["lsn"],
        epoch=seen["epoch"],
        sum=list(map(hash, seen["sum"])),
    )
    if "end" in seen:
        tables.copy_ends.setdefault(log, {})[node] = observation


def take_trace(tables: Tables, observation: Observation) -> None:
    """Load a sample of a replica's epoch, role and high watermark."""
    seen = observation.seen
    tables.traced.add(
        1,
        line=observation.line,
        row=0,
        log=tables.log(seen["topic"], seen["partition"]),
        node=tables.procs.number(observation.proc),
        life=tables.procs.number(f"{observation.proc} {seen['life']}"),
        epoch=seen["epoch"],
        leads=int(seen["leads"]),
        hw=seen["hw"],
    )
