"""Peer messages for clients that keep no connection to partition leaders, such as HTTP clients."""

from typing import Annotated, Final, Literal, NamedTuple, TypeAlias

from msgspec import Meta, field

from chronosdb.wire import messages as m
from chronosdb.wire.limits import MAX_DELAY_MS, MAX_TIME_MS
from chronosdb.wire.messages.base import Count, Message, Millis, Name, PartitionId, Reason
from chronosdb.wire.messages.pending import PageRows, Place

MAX_PULL_EVENTS: Final = 1000
MAX_WAIT_MS: Final = 60_000
#: The most open watches of a node. They leave room for its other HTTP requests.
MAX_LEASE_WATCHES: Final = 1024

PullMode: TypeAlias = Literal["shared", "keyed", "fair"]
Verdict: TypeAlias = Literal["ack", "nack", "dead_letter", "extend"]


class Lease(NamedTuple):
    """One delivery of an event. `generation` is the `since_ms` of its `Deliver` frame."""

    position: Annotated[int, Meta(ge=0, lt=2**62)]
    attempt: Annotated[int, Meta(ge=1, lt=2**16)]
    generation: Millis


_Leases: TypeAlias = Annotated[list[Lease], Meta(max_length=MAX_PULL_EVENTS)]


class Serial(NamedTuple):
    """The number of a worker's pull, and that of the last pull whose response it has received."""

    number: Count
    received: Count


class Pull(Message, frozen=True, array_like=True, tag=240):
    """Lease up to `limit` events of a group. Response: `Pulled`.

    A node that is sent `limit` 0 leases nothing, and waits up to `wait_ms` for an event to be ready.
    """

    topic: Name
    group: Name
    mode: PullMode | None
    start: Annotated[str, Meta(pattern=r"^(earliest|latest)\Z")] | Millis
    limit: Annotated[int, Meta(ge=0, le=MAX_PULL_EVENTS)]
    wait_ms: Annotated[int, Meta(ge=0, le=MAX_WAIT_MS)]
    #: The process that gets the events.
    worker: m.WorkerInfo | None = None
    #: Whether the worker claims suspects, and starts or releases other events at once.
    cooperative: bool = False
    serial: Serial | None = None


class Pulled(Message, frozen=True, array_like=True, tag=241):
    """The leased events or, after a wait, whether some are ready."""

    frames: list[m.Deliver | m.DeliverSuspects]
    ready: bool


class SettleLeases(Message, frozen=True, array_like=True, tag=242):
    """Ack, nack or extend pulled events. `ms` is the delay or extension. Response: `LeasesLost`."""

    topic: Name
    group: Name
    partition: PartitionId
    leases: _Leases
    verdict: Verdict
    ms: Annotated[int, Meta(ge=0, le=MAX_DELAY_MS)] | None
    reason: Reason
    #: Whether a nack counts towards `max_attempts`.
    counts: bool = True
    error: m.ErrorTrace | None = None
    #: Whether a nack's `ms` is only a minimum, beside the backoff.
    at_least: bool = False
    #: Makes a nack that does not count into a release, which records no failure.
    release: Literal["unstarted", "interrupted"] | None = None
    #: If given, a lease that another worker has pulled counts as lost. Its ack is still applied.
    worker: m.WorkerInfo | None = None
    #: As in `Pull`, and whether an extension also claims the events.
    cooperative: bool = False
    claims: bool = False
    #: What a nack is reported as, if its job has not failed.
    reported_as: Literal["unstarted", "interrupted"] | None = None


class LeasesLost(Message, frozen=True, array_like=True, omit_defaults=True, tag=243):
    """The leases on which the request had no effect, and the extended ones whose jobs are to stop."""

    leases: list[Lease]
    stopping: list[Lease] = field(default_factory=list)


class ExtendLeases(Message, frozen=True, array_like=True, tag=690):
    """Extend leases of several partitions. Response: `LeasesExtended`."""

    topic: Name
    group: Name
    leases: Annotated[dict[PartitionId, _Leases], Meta(max_length=MAX_PULL_EVENTS)]
    #: These are as in `SettleLeases`.
    ms: Annotated[int, Meta(ge=0, le=MAX_DELAY_MS)]
    worker: m.WorkerInfo | None
    cooperative: bool
    #: How long the sender waits for each leader.
    wait_ms: Annotated[int, Meta(gt=0, le=MAX_WAIT_MS)]

    def of_partition(self, index: int) -> SettleLeases:
        """Return the part of this request that concerns one partition."""
        fields = self.topic, self.group, index, self.leases[index]
        return SettleLeases(
            *fields, "extend", self.ms, "", worker=self.worker, cooperative=self.cooperative
        )


class LeasesExtended(Message, frozen=True, array_like=True, tag=691):
    """The result for each partition that the node serves."""

    partitions: dict[PartitionId, LeasesLost]


class WatchLeases(Message, frozen=True, array_like=True, tag=692):
    """Wait until a worker should renew its leases. The client's own node serves this."""

    topic: Name
    group: Name
    worker: m.WorkerInfo
    wait_ms: Annotated[int, Meta(ge=0, le=MAX_WAIT_MS)]


class AskLeaseNews(Message, frozen=True, array_like=True, tag=693):
    """Ask a leader about the pulled events of some groups."""

    groups: Annotated[list[tuple[Name, Name]], Meta(max_length=MAX_LEASE_WATCHES)]


class GroupNews(NamedTuple):
    """What a leader knows about the pulled events of one group."""

    #: Changes when the group is reset, and when the node gains or loses one of its partitions.
    version: int
    #: The workers that have a job to stop.
    stopping: list[m.WorkerInfo]


class LeaseNews(Message, frozen=True, array_like=True, tag=694):
    """The response to `AskLeaseNews`, in the order of its groups."""

    groups: list[GroupNews]


class RescheduledWhere(Message, frozen=True, array_like=True, tag=245):
    """The numbers of events moved and refused, and where to continue (None if done)."""

    count: Count
    skipped: Count
    next: Place | None


class RescheduleEvents(m.Call[RescheduledWhere], frozen=True, array_like=True, tag=72):
    """Move up to `limit` pending events to `due_ms`."""

    level = 10
    needs_finalized = False

    topic: Name
    partition: PartitionId
    selector: m.Selector
    after: Place | None
    limit: PageRows
    due_ms: Annotated[int, Meta(ge=-MAX_TIME_MS, le=MAX_TIME_MS)]


class ReplayPage(Message, frozen=True, array_like=True, tag=246):
    """The response to a forwarded `Replay`: its starting point and its first events."""

    start: m.ReplayPlace
    frames: list[m.Replayed]
    ended: bool
    #: Whether the key index has served the request's key. Otherwise other keys may be included.
    by_key: bool = False


StatelessRequest: TypeAlias = Pull | SettleLeases | ExtendLeases | AskLeaseNews | m.Replay
StatelessResponse: TypeAlias = Pulled | LeasesLost | LeasesExtended | LeaseNews | ReplayPage
