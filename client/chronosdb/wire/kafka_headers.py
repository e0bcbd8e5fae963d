"""The headers of an event that a Kafka producer stored, which the node reads outside that protocol."""

from typing import Final

#: The record's own timestamp. Every such event has it.
TIMESTAMP: Final = "kafka.timestamp"
#: Present if the record's value was null, which in a compacted topic deletes its key.
NULL_VALUE: Final = "kafka.null_value"
