"""The error codes of the group APIs, which differ from those of Produce and Fetch."""

from __future__ import annotations

import re

from chronosdb.node.api.kafka_values import GroupError
from chronosdb.node.frontends.kafka.errors import KafkaError, code_of
from chronosdb.node.frontends.kafka.schema import ErrorCode
from chronosdb.wire.errors import ChronosError, Conflict
from chronosdb.wire.limits import MAX_NAME_CHARS, NAME_PATTERN
from chronosdb.wire.text import quoted


def is_name(text: str) -> bool:
    """Return whether a topic or group may have this name."""
    return re.match(NAME_PATTERN, text) is not None


def group_name(group_id: str) -> str:
    """Return a group id if it is a valid name, or raise KafkaError."""
    if not is_name(group_id):
        raise KafkaError(
            ErrorCode.invalid_group_id,
            f"invalid group id {quoted(group_id)}: use up to {MAX_NAME_CHARS} of A-Z a-z 0-9 . _ -",
        )
    return group_id


def group_code(
    error: ChronosError, conflict: ErrorCode = ErrorCode.inconsistent_group_protocol
) -> ErrorCode:
    """Return the Kafka code for a failed group request. `conflict` is the code for `Conflict`."""
    if isinstance(error, GroupError):
        return ErrorCode[error.reason]
    if isinstance(error, Conflict):
        return conflict
    if error.retryable:  # Clients retry this code without leaving their group.
        return ErrorCode.coordinator_load_in_progress
    return code_of(error, ErrorCode.group_authorization_failed)
