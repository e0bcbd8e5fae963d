"""Messages that erase a key's events, and tell when their bytes have left the disks."""

from typing import Annotated, Final, TypeAlias

from msgspec import Meta, Struct

from chronosdb.wire.messages.base import AdminRequest, Answer, Count, Key, Name

MAX_LISTED_REPLICAS: Final = 100

#: Where an `Erase` continues: its stage, a partition, and an offset in that partition.
ErasePlace: TypeAlias = tuple[Annotated[int, Meta(ge=0, le=3)], Count, Count]
EraseToken: TypeAlias = Annotated[bytes, Meta(max_length=16)]


class Erased(Answer, frozen=True, array_like=True, tag=451):
    """The numbers that one `Erase` erased, or would have in a dry run.

    Unless `next` is None, send the request again with `after` set to it.
    """

    events: Count
    #: Those of the `events` that were pending, and so were cancelled.
    pending: Count
    dead_letters: Count
    next: ErasePlace | None
    #: With a `token`, a partition is counted only once it is finished. These are the three numbers
    #: so far in the partition at `next`, for a caller that will not continue with the same token.
    unfinished: tuple[Count, Count, Count] = (0, 0, 0)


class Erase(AdminRequest[Erased], frozen=True, array_like=True, tag=450):
    """Erase a key's events and dead letters in all partitions.

    One request works for about a second, and its response says where to continue.
    """

    topic: Name
    key: Key
    after: ErasePlace | None = None
    dry_run: bool = False
    #: The same for all requests of one erasure, so that a repeated one reports what the first did.
    token: EraseToken = b""


class WaitingReplica(Struct, frozen=True, array_like=True):
    """A replica whose files may still hold erased bytes. It is not open if its node is down."""

    topic: str
    partition: int
    node: str
    is_open: bool


class ErasureStatus(Struct, frozen=True, array_like=True):
    """Whether everything that was erased from a topic has left the disks.

    Attributes:
        done: No replica's files hold erased bytes.
        waiting: The number of replicas that are not done.
        replicas: The first 100 of them.
    """

    done: bool
    waiting: int
    replicas: list[WaitingReplica]


class ErasureReply(Answer, frozen=True, array_like=True, tag=453):
    """The response to `DescribeErasure`."""

    status: ErasureStatus


class DescribeErasure(AdminRequest[ErasureReply], frozen=True, array_like=True, tag=452):
    """Ask whether the bytes of a topic's erased events have left every replica's files."""

    topic: Name
