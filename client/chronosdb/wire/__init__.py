"""The protocol shared by clients and nodes: events, messages, errors and limits.

This package reads no clock, and no files other than the time zone database.
"""

from chronosdb.wire.batch import BatchBuilder, EventBatch, Row, encode_batch, encode_columns
from chronosdb.wire.event import Event, epoch_ms
from chronosdb.wire.routing import partition_for
from chronosdb.wire.session import Role, Session, State

__all__ = [
    "BatchBuilder",
    "Event",
    "EventBatch",
    "Role",
    "Row",
    "Session",
    "State",
    "encode_batch",
    "encode_columns",
    "epoch_ms",
    "partition_for",
]
