"""The types that a front end needs for the operations on Kafka groups and transactions."""

from chronosdb.node.groups.kafka.values import (
    NO_GENERATION,
    Assignment,
    Caller,
    Description,
    GroupError,
    Join,
    State,
)
from chronosdb.node.partition.stored.producer_records import Identity
from chronosdb.node.peers.fanout_messages import OFFSET_METADATA_CHARS_MAX, Offset

__all__ = [
    "NO_GENERATION",
    "OFFSET_METADATA_CHARS_MAX",
    "Assignment",
    "Caller",
    "Description",
    "GroupError",
    "Identity",
    "Join",
    "Offset",
    "State",
]
