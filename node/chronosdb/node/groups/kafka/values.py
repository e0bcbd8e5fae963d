"""The arguments, results and errors of operations on Kafka consumer groups."""

from enum import StrEnum, auto
from typing import Annotated, Final, TypeAlias

from msgspec import Meta, Struct

from chronosdb.wire.errors import ChronosError
from chronosdb.wire.messages import Message, Name

#: The group mode in the metadata and in listings.
MODE: Final = "kafka"
NO_GENERATION: Final = -1

Label: TypeAlias = Annotated[str, Meta(max_length=1024)]


class State(StrEnum):
    """The phase of a group, spelled as Kafka reports it."""

    EMPTY = "Empty"
    #: Waiting for all members to join again.
    PREPARING = "PreparingRebalance"
    #: Waiting for the group's leader to send the assignment.
    COMPLETING = "CompletingRebalance"
    STABLE = "Stable"


class Reason(StrEnum):
    """The causes of a `GroupError`, named after Kafka's error codes."""

    FENCED_INSTANCE_ID = auto()
    GROUP_MAX_SIZE_REACHED = auto()
    ILLEGAL_GENERATION = auto()
    INCONSISTENT_GROUP_PROTOCOL = auto()
    INVALID_SESSION_TIMEOUT = auto()
    MEMBER_ID_REQUIRED = auto()
    NOT_COORDINATOR = auto()
    REBALANCE_IN_PROGRESS = auto()
    UNKNOWN_MEMBER_ID = auto()


class GroupError(ChronosError):
    """A refusal that Kafka's group protocol defines. `member_id` is the id to join with."""

    code = "kafka_group"

    def __init__(self, reason: Reason, member_id: str = "") -> None:
        super().__init__(f"the group coordinator refused the request: {reason}")
        self.reason = reason
        self.member_id = member_id


class Caller(Struct, frozen=True):
    """The member that sends a request. The default is a client outside the group."""

    member_id: Label = ""
    #: The configured name of a static member, which stays the same when the member restarts.
    instance_id: Label | None = None
    generation: int = NO_GENERATION


class Join(Struct, frozen=True):
    """A request to take part in a group's next generation."""

    caller: Caller
    protocol_type: Label
    #: The member's metadata for each assignment strategy, in order of preference.
    protocols: Annotated[dict[Label, bytes], Meta(max_length=32)]
    #: The subscribed topics. Empty for protocol types other than "consumer".
    topics: frozenset[str]
    session_timeout_s: float
    rebalance_timeout_s: float
    client_id: Label = ""
    client_host: Label = ""
    #: Whether a new member must repeat the request with its id, so that retries add no members.
    confirms_id: bool = False
    #: Whether the client can be told that it leads the group but must not assign partitions.
    can_skip_assignment: bool = False


class Assignment(Struct, frozen=True):
    """A member's share of the work: as its leader encoded it, and decoded for listings."""

    data: bytes = b""
    partitions: dict[str, list[int]] = {}


class MemberInfo(Struct, frozen=True):
    """A description of a group member."""

    member_id: str
    instance_id: str | None
    client_id: str
    client_host: str
    topics: frozenset[str]
    metadata: bytes
    assignment: Assignment


class Joined(Struct, frozen=True):
    """The response to a join. Only the group's leader receives `members`."""

    member_id: str
    generation: int
    protocol: str
    leader: str
    members: list[MemberInfo]
    skip_assignment: bool = False


class Description(Struct, frozen=True):
    """A group's phase and members, and the topics in which it has committed offsets."""

    name: str
    state: State
    protocol_type: str
    protocol: str
    members: list[MemberInfo]
    committed_topics: list[str]

    @property
    def exists(self) -> bool:
        """Whether the group has members or offsets."""
        return bool(self.members or self.committed_topics)


class GroupArguments(Message, frozen=True):
    """The bounds of the membership operations' arguments. Not part of the native protocol."""

    group: Name
    caller: Caller
    join: Join
    assignments: dict[Label, Assignment]
