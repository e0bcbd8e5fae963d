"""The error codes of the coordinators' APIs, which differ from those of Produce and Fetch."""

from chronosdb.node.api.kafka.values import GroupError
from chronosdb.node.frontends.kafka.errors import code_of
from chronosdb.node.frontends.kafka.schema import ErrorCode
from chronosdb.wire.errors import ChronosError, Conflict, NotLeader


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


def transaction_code(error: ChronosError) -> ErrorCode:
    """Return the Kafka code for a failed request to a transaction coordinator."""
    if isinstance(error, NotLeader):
        return ErrorCode.not_coordinator
    if error.retryable:
        return ErrorCode.coordinator_not_available
    # This is the only code that every client reports instead of retrying. A conflict means that
    # the cluster's upgrade is not finalized.
    refused = ErrorCode.transactional_id_authorization_failed
    return refused if isinstance(error, Conflict) else code_of(error, refused)
