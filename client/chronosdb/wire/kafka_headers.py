"""The headers of an event that a Kafka producer stored, which the node reads outside that protocol."""

from typing import Final, TypeGuard

from chronosdb.wire.limits import MAX_TIME_MS

#: The record's own timestamp. Every such event has it.
TIMESTAMP: Final = "kafka.timestamp"
#: Present if the record's value was null, which in a compacted topic deletes its key.
NULL_VALUE: Final = "kafka.null_value"


def is_timestamp(value: object) -> TypeGuard[int]:
    """Tell whether a value of `TIMESTAMP` is valid. Otherwise the event's due time stands in."""
    return type(value) is int and -1 <= value <= MAX_TIME_MS
