"""The translation of errors into Kafka's error codes."""

from typing import Final

from chronosdb.node.frontends.kafka.schema import ErrorCode
from chronosdb.node.runtime.resources.gc_tuning import drop_frames
from chronosdb.wire import errors
from chronosdb.wire.errors import ChronosError

_CODES: Final[dict[type[ChronosError], ErrorCode]] = {
    errors.NotFound: ErrorCode.unknown_topic_or_partition,
    errors.Timeout: ErrorCode.request_timed_out,
    errors.InvalidArgument: ErrorCode.invalid_request,
    errors.Conflict: ErrorCode.invalid_request,
}


class KafkaError(ChronosError):
    """An error that has a specific code in Kafka's protocol."""

    def __init__(self, code: ErrorCode, message: str = "") -> None:
        super().__init__(message or code.name)
        self.error_code = code


def refusal_code(error: ChronosError, *, knows_fenced: bool = False) -> ErrorCode | None:
    """Return the code of a transaction coordinator's refusal, or None for any other error."""
    if (reason := error.details.get("refusal")) is None:
        return None
    code = ErrorCode[reason]
    is_unknown = code is ErrorCode.producer_fenced and not knows_fenced
    return ErrorCode.invalid_producer_epoch if is_unknown else code


def code_of(
    error: ChronosError, denied: ErrorCode = ErrorCode.topic_authorization_failed
) -> ErrorCode:
    """Return the Kafka code for an error. `denied` is the code for a missing permission."""
    drop_frames(error)
    if isinstance(error, KafkaError):
        return error.error_code
    if isinstance(error, errors.AuthError):
        return denied
    # Every client responds to NOT_LEADER_OR_FOLLOWER by refreshing its metadata and retrying.
    other = ErrorCode.not_leader_or_follower if error.retryable else ErrorCode.unknown_server_error
    return _CODES.get(type(error), other)
