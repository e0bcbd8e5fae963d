"""The names of span attributes.

OpenTelemetry's messaging conventions are not stable yet, so its own constants are private.
"""

from typing import Final

SYSTEM: Final = "messaging.system"
OPERATION_NAME: Final = "messaging.operation.name"
OPERATION_TYPE: Final = "messaging.operation.type"
TOPIC: Final = "messaging.destination.name"
PARTITION: Final = "messaging.destination.partition.id"
GROUP: Final = "messaging.consumer.group.name"
MESSAGE_ID: Final = "messaging.message.id"
BATCH_SIZE: Final = "messaging.batch.message_count"
ERROR_TYPE: Final = "error.type"
FUNCTION: Final = "code.function.name"

# The conventions have no names for these.
DUE_MS: Final = "messaging.chronosdb.schedule_ts"
ATTEMPT: Final = "messaging.chronosdb.attempt"
LATENESS_MS: Final = "messaging.chronosdb.lateness_ms"
DUPLICATE: Final = "messaging.chronosdb.duplicate"
