"""Endpoints that manage topics."""

from typing import Annotated, Final, TypeAlias

from msgspec import Meta, Struct, field

from chronosdb.common.arguments import check_reset, check_settings, split_pause_ms
from chronosdb.node.api.access import Action
from chronosdb.node.frontends.http.call import Call
from chronosdb.node.frontends.http.endpoint import Routes
from chronosdb.node.frontends.http.models import (
    Duration,
    Input,
    Name,
    one_of,
)
from chronosdb.wire import limits
from chronosdb.wire import messages as m
from chronosdb.wire.errors import InvalidArgument

routes: Final = Routes("Topics")

_Setting: TypeAlias = m.Millis | bool | Annotated[str, Meta(max_length=128)]


class NewTopic(Input):
    """A topic's partition count, and settings such as `max_attempts` or `retention_ms`."""

    partitions: Annotated[int, Meta(ge=1, le=limits.MAX_PARTITIONS_PER_TOPIC)] = 1
    settings: Annotated[dict[Name, _Setting], Meta(max_length=64)] = field(default_factory=dict)


class TopicChange(Input):
    """The settings to change. Null restores a setting's default."""

    settings: Annotated[dict[Name, _Setting | None], Meta(max_length=64)]


class NewSplit(Input):
    """The new partition count, and how long deliveries may wait for jobs that cannot be resumed."""

    partitions: Annotated[int, Meta(ge=1, le=2**31 - 1)]
    max_pause: Duration | None = None
    dry_run: bool = False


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
    settings = _numbers(body.settings)
    return (await call.retry(call.session.create_topic, topic, body.partitions, settings)).topic


@routes.get("/topics/{topic}")
async def get_topic(call: Call, topic: Name) -> m.TopicInfo:
    """Get a topic's settings and leaders."""
    return (await call.retry(call.session.describe_topic, topic)).topic


@routes.patch("/topics/{topic}")
async def update_topic(call: Call, topic: Name, body: TopicChange) -> m.TopicInfo:
    """Change some settings of a topic."""
    settings = {name: value for name, value in body.settings.items() if value is not None}
    reset = check_reset(sorted(body.settings.keys() - settings.keys()))
    changes = _numbers(settings)
    return (await call.retry(call.session.update_topic, topic, changes, reset)).topic


@routes.delete("/topics/{topic}")
async def delete_topic(call: Call, topic: Name) -> None:
    """Delete a topic that is not `protected` and has no consumers, with its events, groups and schedules."""
    await call.session.delete_topic(topic)


@routes.get("/topics/{topic}/partitions")
async def list_partitions(call: Call, topic: Name) -> Partitions:
    """List the leader and replicas of each partition."""
    await call.partitions(Action.DESCRIBE, topic)
    return Partitions((await call.session.describe_cluster(topic)).topic)


@routes.post("/topics/{topic}/split")
async def split_topic(call: Call, topic: Name, body: NewSplit) -> m.SplitStatus:
    """Begin to multiply a topic's partitions while it is in use. With `dry_run`, only check that.

    It is safe to repeat. Get the split until its `phase` is "done" or "failed".
    """
    pause_ms = split_pause_ms(body.max_pause)
    split = call.session.split_topic
    return await call.retry(split, topic, body.partitions, pause_ms, dry_run=body.dry_run)


@routes.get("/topics/{topic}/split")
async def get_split(call: Call, topic: Name) -> m.SplitStatus:
    """Get the status of a topic's present or last split."""
    return await call.retry(call.session.describe_split, topic)


@routes.delete("/topics/{topic}/split")
async def cancel_split(call: Call, topic: Name) -> m.SplitStatus:
    """Give up a topic's split, unless it has been committed."""
    return await call.retry(call.session.cancel_split, topic)


def _numbers(settings: dict[str, _Setting]) -> dict[str, int]:
    others = {name: value for name, value in settings.items() if name != "retention"}
    retention = settings.get("retention")
    if isinstance(retention, int):
        raise InvalidArgument('retention needs a unit, as in "7d"; or give retention_ms')
    one_of(retention=retention, retention_ms=settings.get("retention_ms"))
    return check_settings(others, retention)
