"""Bodies of the `heartbeat` RPC (see node/PEERS.md)."""

from typing import Annotated, Final, TypeAlias

from msgspec import Meta, Struct

from chronosdb.raft.limits import NODES_MAX

#: Election requests per heartbeat; later heartbeats carry the rest.
REFUSED_MAX: Final = 512

_Count: TypeAlias = Annotated[int, Meta(ge=0, le=2**53 - 1)]
_Signed: TypeAlias = Annotated[int, Meta(ge=-(2**53), le=2**53)]
_Name: TypeAlias = Annotated[str, Meta(max_length=249)]
_Names: TypeAlias = Annotated[list[_Name], Meta(max_length=NODES_MAX)]


class ClockReading(Struct, frozen=True, array_like=True):
    """The offset between two nodes' clocks, measured by one heartbeat round trip."""

    #: How much the receiver's clock is ahead of the sender's.
    ahead_ms: _Signed
    #: The maximum error: half the round trip.
    error_ms: _Count


class Heartbeat(Struct, frozen=True, array_like=True):
    """A node's liveness report. It goes to every voter, since any may become the controller."""

    incarnation: _Count
    #: The Raft leader known to the sender; empty if none.
    follows: _Name
    #: Measured from the last response; None before the first.
    reading: ClockReading | None
    #: How long the sender has had no response from this receiver.
    unanswered_ms: _Count
    #: The sender wants to give up its leaderships.
    resigns: bool
    #: (topic id, partition, epoch) that the sender can no longer lead.
    refused: Annotated[list[tuple[_Count, _Count, _Count]], Meta(max_length=REFUSED_MAX)]
    #: How long a commit waits for the sender's disk; None if that is idle.
    disk_ms: _Count | None = None
    #: The sender has given up its lease for good, and will soon exit.
    leaves: bool = False
    has_lease: bool = False
    #: The sender's findings about its peers; see the methods of `Peers` with these names.
    refusing: _Names = []
    exited: _Names = []
    unreached: _Names = []
    #: The sender has stored a publish with `acks=leader` since its start.
    acks_alone: bool = False
    #: How long ago a controller other than the receiver last granted the sender a lease.
    granted_ms: _Count | None = None


class HeartbeatResponse(Struct, frozen=True, array_like=True):
    """Grants or denies a node lease, which runs from the time the heartbeat was sent."""

    #: 0: denied.
    lease_ms: _Count
    #: The responder's clock.
    wall_ms: _Count
    #: The reason for a denial.
    why: Annotated[str, Meta(max_length=200)]
    #: The responder's applied Raft index.
    applied_index: _Count = 0
    #: Some disk seems slow, so the sender is to measure its own even if it is idle.
    probe: bool = False
    #: The sender's disk is far slower than its peers'.
    is_slow: bool = False
    #: The responder's node time, which differs from `wall_ms` while it ignores a step.
    node_ms: _Signed | None = None
