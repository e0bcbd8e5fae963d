"""Messages in which a node reports its attached group members to the Raft leader.

Reports are numbered. While the members are unchanged only the number is repeated, so idle members
cost a few bytes per interval. A new Raft leader asks for the full list.
"""

from enum import IntEnum
from typing import Annotated, Final, TypeAlias

import msgspec
from msgspec import Meta, Struct

#: The RPC method name.
METHOD: Final = "members"

_Number: TypeAlias = Annotated[int, Meta(ge=0, le=2**63 - 1)]
#: (topic, group) of an ordered group.
GroupKey: TypeAlias = tuple[str, str]


class AttachedMembers(Struct, frozen=True, array_like=True):
    """The members of one group that are attached to a node."""

    topic: str
    group: str
    members: list[str]


class Report(Struct, frozen=True, array_like=True):
    """The group members connected to a node. `attached` is None if the list has not changed."""

    #: Distinguishes restarts of a node, after which report numbers start over.
    incarnation: _Number
    number: _Number
    attached: list[AttachedMembers] | None


class ReportStatus(IntEnum):
    """The Raft leader's response to a node's report of its consumer group members."""

    #: The report is recorded until it expires.
    KNOWN = 0
    #: The receiver does not know this report number and needs the full list.
    UNKNOWN = 1
    #: The receiver is not the active Raft leader.
    NOT_LEADER = 2


encode_report = msgspec.msgpack.Encoder().encode
decode_report = msgspec.msgpack.Decoder(Report).decode


def encode_status(status: ReportStatus) -> bytes:
    """Encode a report status as one byte."""
    return bytes([status])


def decode_status(body: bytes) -> ReportStatus:
    """Decode a report status, treating malformed input as NOT_LEADER."""
    known = len(body) == 1 and body[0] in set(ReportStatus)
    return ReportStatus(body[0]) if known else ReportStatus.NOT_LEADER
