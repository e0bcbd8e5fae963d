"""The creation of topics that a Metadata request names."""

import logging
from collections.abc import Iterable
from itertools import islice
from typing import Final

import trio

from chronosdb.node.api.access import Action, Kind, Permission, Resource
from chronosdb.node.frontends.kafka.call import Call
from chronosdb.node.frontends.kafka.names import is_name
from chronosdb.node.frontends.kafka.schema import ErrorCode
from chronosdb.node.frontends.kafka.topic_configs import TopicConfigs
from chronosdb.wire.errors import ChronosError, InvalidArgument

logger = logging.getLogger(__name__)

#: What one request may create and take. The client asks again for the rest.
_TOPICS_MAX: Final = 100
_WAIT_S: Final = 2.0
#: The internal topics of Kafka and of ChronosDB, which tools ask about.
_INTERNAL: Final = (
    "__consumer_offsets",
    "__transaction_state",
    "_transactions",
    "_kafka_transactions",
)


async def create_missing(call: Call, names: Iterable[str]) -> dict[str, ErrorCode]:
    """Create those topics that the user may create; return the error to report if one is absent."""
    allowed = (name for name in names if _may_create(call, name))
    codes = dict.fromkeys(allowed, ErrorCode.leader_not_available)
    if not codes:
        return codes
    settings = (await TopicConfigs.of(call)).new_settings({})
    with trio.move_on_after(_WAIT_S):
        for name in islice(codes, _TOPICS_MAX):
            try:
                await call.session.create_used_topic(name, call.config.kafka_partitions, settings)
            except ChronosError as error:
                logger.info("cannot create topic %s on first use: %s", name, error.message)
                if isinstance(error, InvalidArgument):
                    codes[name] = ErrorCode.invalid_topic_exception
    return codes


def _may_create(call: Call, name: str) -> bool:
    session = call.session
    need = Permission(Action.ADMINISTER, Resource(Kind.TOPIC, name))
    is_ordinary = is_name(name) and name not in _INTERNAL
    return is_ordinary and session.policy.allows(session.principal, need)
