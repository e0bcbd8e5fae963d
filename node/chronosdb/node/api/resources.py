"""Functions that derive the resource to authorize from an operation's arguments."""

from typing import Any

from chronosdb.node.api.access import CLUSTER, SESSION, Kind, Resource


def on_topic(_: object, topic: str, *_args: object, **_kwargs: object) -> Resource:
    """Return the topic in the `topic` argument."""
    return Resource(Kind.TOPIC, topic)


def on_named_topic(_: object, name: str, *_args: object, **_kwargs: object) -> Resource:
    """Return the topic in the `name` argument."""
    return Resource(Kind.TOPIC, name)


def on_any_topic(*_args: object, **_kwargs: object) -> Resource:
    """Return the resource that a grant on any topic covers."""
    return Resource(Kind.ANY_TOPIC, "*")


def on_group(_: object, topic: str, group: str, *_args: object, **_kwargs: object) -> Resource:
    """Return the consumer group in the `topic` and `group` arguments."""
    return Resource(Kind.GROUP, topic, group)


def on_its_topic(_: object, request: Any, *_args: object, **_kwargs: object) -> Resource:
    """Return the topic of the `request` argument."""
    return Resource(Kind.TOPIC, request.topic)


def on_its_group(_: object, request: Any, *_args: object, **_kwargs: object) -> Resource:
    """Return the consumer group of the `request` argument."""
    return Resource(Kind.GROUP, request.topic, request.group)


def on_cluster(*_args: object, **_kwargs: object) -> Resource:
    """Return the resource that stands for the whole cluster."""
    return CLUSTER


def on_session(*_args: object, **_kwargs: object) -> Resource:
    """Return the resource that stands for the caller's own session."""
    return SESSION
