"""DescribeConfigs, AlterConfigs and IncrementalAlterConfigs. Any node accepts them."""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

from chronosdb.node.frontends.kafka.call import Call
from chronosdb.node.frontends.kafka.config_values import STRING_TYPE
from chronosdb.node.frontends.kafka.errors import KafkaError
from chronosdb.node.frontends.kafka.names import topic_name
from chronosdb.node.frontends.kafka.schema import ErrorCode, Request, Response
from chronosdb.node.frontends.kafka.topic_admin import outcome
from chronosdb.node.frontends.kafka.topic_configs import (
    KAFKA_CONFIGS,
    TopicConfigs,
    check_name,
    invalid_config,
)
from chronosdb.wire.errors import InvalidArgument

_TOPIC_RESOURCE = 2
_BROKER_RESOURCE = 4
_SET, _DELETE, _APPEND, _SUBTRACT = range(4)
_STATIC_BROKER_SOURCE: Final = 4
#: The broker configs that are the defaults of topic configs.
_TOPIC_DEFAULTS: Final = {
    "compression.type": "compression.type",
    "log.cleaner.delete.retention.ms": "delete.retention.ms",
    "log.cleanup.policy": "cleanup.policy",
    "log.message.timestamp.type": "message.timestamp.type",
    "log.retention.bytes": "retention.bytes",
    "log.retention.ms": "retention.ms",
    "message.max.bytes": "max.message.bytes",
}


async def describe_configs(call: Call, request: Request) -> Response:
    """Describe the configs of topics and of this broker."""
    return {"results": await _for_each(partial(_describe, call), request)}


async def alter_configs(call: Call, request: Request) -> Response:
    """Replace the Kafka configs of topics. A `chronos.` config stays unless the request names it."""
    return {"responses": await _for_each(partial(_alter, call, request, _replaced), request)}


async def incremental_alter_configs(call: Call, request: Request) -> Response:
    """Change some configs of topics."""
    return {"responses": await _for_each(partial(_alter, call, request, _edited), request)}


async def _for_each(
    handle: Callable[[Request], Awaitable[Response]], request: Request
) -> list[Response]:
    resources = {(one.resource_type, one.resource_name): one for one in request.resources}
    return [
        {"resource_type": kind, "resource_name": name} | await outcome(handle(resource))
        for (kind, name), resource in resources.items()
    ]


async def _describe(call: Call, resource: Request) -> Response:
    names = frozenset(resource.configuration_keys or ())
    if resource.resource_type != _BROKER_RESOURCE:
        own, configs = await _topic(call, resource)
        return {"configs": configs.describe(own, names)}
    common = {"read_only": True, "config_source": _STATIC_BROKER_SOURCE, "config_type": STRING_TYPE}
    found = (await _broker_configs(call)).items()
    return {"configs": [{"name": n, "value": v, **common} for n, v in found if n in (names or {n})]}


async def _broker_configs(call: Call) -> dict[str, str]:
    config = call.config
    topics = await TopicConfigs.of(call)
    routes = await call.session.describe_routes([])
    me = routes.nodes[routes.me]
    protocol = ("SASL_" if config.admin_token_file else "") + (
        "SSL" if config.tls_cert else "PLAINTEXT"
    )
    host = f"[{me.host}]" if ":" in me.host else me.host
    return {name: topics.value({}, source) for name, source in _TOPIC_DEFAULTS.items()} | {
        "advertised.listeners": f"{protocol}://{host}:{me.port}",
        "auto.create.topics.enable": str(config.kafka_auto_create).lower(),
        "broker.id": str(me.number),
        "broker.rack": me.rack,
        "delete.topic.enable": "true",
        "log.segment.bytes": str(config.segment_bytes),
        "max.connections": str(config.max_connections),
        "node.id": str(me.number),
        "num.partitions": str(config.kafka_partitions),
        "unclean.leader.election.enable": "false",
    }


async def _topic(call: Call, resource: Request) -> tuple[Mapping[str, int], TopicConfigs]:
    """Return a topic's own settings, and their translation."""
    if resource.resource_type != _TOPIC_RESOURCE:
        raise InvalidArgument("in ChronosDB, only topics and brokers have configs")
    name = topic_name(resource.resource_name)
    await call.session.describe_routes([name])  # Waits for a topic that another node just created.
    own = (await call.session.describe_topic(name)).topic.settings
    return own, await TopicConfigs.of(call, own.get("replication", 1))


async def _alter(
    call: Call,
    request: Request,
    wanted: Callable[[Request, str], dict[str, str | None]],
    resource: Request,
) -> Response:
    if resource.resource_type == _BROKER_RESOURCE:
        message = "broker configs are read-only: change the node's configuration and restart it"
        raise KafkaError(ErrorCode.policy_violation, message)
    own, configs = await _topic(call, resource)
    for config in resource.configs:
        check_name(config.name)
    settings, reset = configs.changes(own, wanted(resource, configs.value(own, "cleanup.policy")))
    try:
        await call.session.check_topic_update(resource.resource_name, settings, reset)
        if not request.validate_only:
            await call.session.update_topic(resource.resource_name, settings, reset)
    except InvalidArgument as error:
        raise invalid_config(error.message) from None
    return {}


def _replaced(resource: Request, _policy: str) -> dict[str, str | None]:
    return dict.fromkeys(KAFKA_CONFIGS) | {config.name: config.value for config in resource.configs}


def _edited(resource: Request, policy: str) -> dict[str, str | None]:
    """Apply incremental operations. `policy` is the present value of the only list config."""
    configs: dict[str, str | None] = {}
    for config in resource.configs:
        name = config.name
        operation = config.config_operation
        if name in configs:
            raise InvalidArgument(f"the request changes {name} twice")
        if operation == _DELETE:
            configs[name] = None
        elif config.value is None or operation not in {_SET, _APPEND, _SUBTRACT}:
            raise InvalidArgument(f"the change of {name} has no value or an unknown operation")
        elif operation == _SET:
            configs[name] = config.value
        elif name == "cleanup.policy":
            old = set(policy.split(","))
            given = set(map(str.strip, config.value.split(",")))
            configs[name] = ",".join(sorted(old | given if operation == _APPEND else old - given))
        else:
            raise invalid_config(f"{name} is not a list: set it instead")
    return configs
