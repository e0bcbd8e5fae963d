"""Endpoints that manage topics."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct, field

from chronosdb.node.api.access import Action
from chronosdb.node.frontends.http.call import Call
from chronosdb.node.frontends.http.endpoint import Routes
from chronosdb.node.frontends.http.models import (
    Input,
    Name,
)
from chronosdb.wire import limits
from chronosdb.wire import messages as m

routes: Final = Routes("Topics")


class NewTopic(Input):
    """A topic's partition count, and settings such as `max_attempts` or `retention_ms`."""

    partitions: Annotated[int, Meta(ge=1, le=limits.MAX_PARTITIONS_PER_TOPIC)] = 1
    settings: Annotated[dict[Name, m.Millis], Meta(max_length=64)] = field(default_factory=dict)


class TopicChange(Input):
    """The settings to change. Null restores a setting's default."""

    settings: Annotated[dict[Name, m.Millis | None], Meta(max_length=64)]


class Partitions(Struct):
    """The partitions of a topic."""

    partitions: list[m.PartitionState]


@routes.get("/topics")
async def list_topics(call: Call) -> m.TopicsReply:
    """List the topics that the caller may describe."""
    return m.TopicsReply(0, await call.session.list_topics())


@routes.put("/topics/{topic}")
async def create_topic(call: Call, topic: Name, body: NewTopic) -> m.TopicInfo:
    """Create a topic, or confirm that an identical one exists."""
    reply = await call.retry(call.session.create_topic, topic, body.partitions, body.settings)
    return reply.topic


@routes.get("/topics/{topic}")
async def get_topic(call: Call, topic: Name) -> m.TopicInfo:
    """Get a topic's settings and leaders."""
    return (await call.retry(call.session.describe_topic, topic)).topic


@routes.patch("/topics/{topic}")
async def update_topic(call: Call, topic: Name, body: TopicChange) -> m.TopicInfo:
    """Change some settings of a topic."""
    settings = {name: value for name, value in body.settings.items() if value is not None}
    reset = sorted(body.settings.keys() - settings.keys())
    return (await call.retry(call.session.update_topic, topic, settings, reset)).topic


@routes.delete("/topics/{topic}")
async def delete_topic(call: Call, topic: Name) -> None:
    """Delete a topic that has no consumers, with its events, groups and schedules."""
    await call.session.delete_topic(topic)


@routes.get("/topics/{topic}/partitions")
async def list_partitions(call: Call, topic: Name) -> Partitions:
    """List the leader and replicas of each partition."""
    await call.partitions(Action.DESCRIBE, topic)
    return Partitions((await call.session.describe_cluster(topic)).topic)
