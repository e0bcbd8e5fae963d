"""Updates topic settings, for users and for a cluster that has grown.

Each dead-letter topic is kept as durable as its source topic.
"""

from collections.abc import Callable, Collection, Iterator
from typing import Final

from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.writing.acks import Acks
from chronosdb.node.replication.quorum import default_min_insync
from chronosdb.node.runtime.errors import no_topic
from chronosdb.raft import (
    TOPIC_SETTINGS,
    ClusterView,
    FeatureLevel,
    Settings,
    TopicInfo,
    UpdateTopic,
    settings_problem,
)
from chronosdb.raft.machine.settings import FOLLOWS_SETTING, follows_cluster
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.letters import SUFFIX

#: The settings that a dead-letter topic inherits. A higher value is always more durable.
DURABILITY: Final = ("replication", "min_insync", "acks")
#: It inherits these together, so that a handled letter does not outlast its job.
RETENTION: Final = ("retention_ms", "dedup_window_ms")


async def update_topic(
    metadata: Metadata,
    name: str,
    changes: Settings,
    reset: Collection[str] = (),
    validate: Callable[[Settings], None] | None = None,
) -> None:
    """Set the topic settings in `changes`, and restore the defaults of those in `reset`.

    The optional `validate` callback can reject the resulting settings. Idempotent.

    Raises:
        NotFound: there is no such topic.
        InvalidArgument: a setting is unknown, out of bounds, or contradicts another.
        Conflict: the cluster's upgrade to a version with topic updates is not finalized.
        Overloaded: a concurrent update came first; retry.
    """
    _check_request(changes, reset)
    topic = (await metadata.read()).topics.get(name)
    if topic is None:
        raise no_topic(name)
    settings = {k: v for k, v in {**topic.settings, **changes}.items() if k not in reset}
    if "replication" in changes:
        settings.pop(FOLLOWS_SETTING, None)
    if validate is not None:
        validate(settings)
    await _replace_settings(metadata, topic, settings)
    if {*changes, *reset} & {*DURABILITY, *RETENTION}:
        await align_dead_letter_topic(metadata, topic)


async def align_dead_letter_topic(metadata: Metadata, before: TopicInfo) -> None:
    """Copy a topic's updated durability and retention to its dead-letter topic.

    `before` is the topic before the update. The dead-letter topic keeps a stricter durability, and a
    retention of its own.
    """
    topics = metadata.view.topics
    source = topics.get(before.name)
    letters = topics.get(before.name + SUFFIX)
    if source is None or letters is None:
        return
    settings = dict(letters.settings)
    for key in DURABILITY:
        inherited = settings.get(key) == before.settings.get(key)
        if inherited or _effective(settings, key) < _effective(source.settings, key):
            settings.pop(key, None)
            if key in source.settings:
                settings[key] = source.settings[key]
    if follows_cluster(before.settings) and not follows_cluster(source.settings):
        # The controller raises the two in separate steps, so their numbers may have differed.
        if follows_cluster(letters.settings):
            settings["replication"] = source.settings["replication"]
        settings.pop(FOLLOWS_SETTING, None)
    if all(settings.get(key) == before.settings.get(key) for key in RETENTION):
        settings = {key: value for key, value in settings.items() if key not in RETENTION}
        settings |= {key: source.settings[key] for key in RETENTION if key in source.settings}
    if settings.get("min_insync", 1) > settings.get("replication", 1):
        settings["replication"] = settings["min_insync"]
    await _replace_settings(metadata, letters, settings)


def raised_replication(view: ClusterView, replication: int) -> Iterator[UpdateTopic]:
    """Yield an update for each topic that follows the cluster and has fewer replicas than this.

    The reassignments then copy its partitions. Nothing is ever lowered.
    """
    if view.feature_level < FeatureLevel.V10:
        return
    for topic in view.topics.values():
        # A standalone node's dead-letter topic has no setting, even if its source has one.
        source = view.topics.get(topic.name.removesuffix(SUFFIX), topic).settings
        wanted = replication if follows_cluster(source) else min(replication, source["replication"])
        is_short = topic.settings.get("replication", 1) < wanted
        # A move would hold up a split, and with it the topic's deliveries.
        if is_short and follows_cluster(topic.settings) and topic.running_split is None:
            settings = {**topic.settings, "replication": wanted, FOLLOWS_SETTING: 1}
            yield UpdateTopic(topic.name, topic.id, topic.settings, settings)


def _effective(settings: Settings, key: str) -> int:
    replication = settings.get("replication", 1)
    defaults = {"min_insync": default_min_insync(replication), "acks": Acks.QUORUM}
    return {"replication": replication, **defaults, **settings}[key]


def _check_request(changes: Settings, reset: Collection[str]) -> None:
    if "partitions" in changes or "partitions" in reset:
        raise InvalidArgument(
            "the number of partitions cannot be changed by an update: split the topic instead"
        )
    if "replication" in reset:
        raise InvalidArgument("replication cannot be reset: set it to a number of replicas")
    # Only the names of `reset` are checked here: 1 is within the bounds of every setting.
    if problem := settings_problem({**dict.fromkeys(reset, 1), **changes}, TOPIC_SETTINGS):
        raise InvalidArgument(problem)
    if both := sorted(changes.keys() & reset):
        raise InvalidArgument(f"topic settings {', '.join(both)} cannot be both set and reset")


async def _replace_settings(metadata: Metadata, topic: TopicInfo, settings: Settings) -> None:
    if settings.items() ^ topic.settings.items():
        await metadata.change(UpdateTopic(topic.name, topic.id, topic.settings, settings))
