"""The translation between Kafka's topic configs and ChronosDB's topic settings."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from chronosdb.node.frontends.kafka import config_values as values
from chronosdb.node.frontends.kafka.call import Call
from chronosdb.node.frontends.kafka.errors import KafkaError
from chronosdb.node.frontends.kafka.schema import ErrorCode, Response
from chronosdb.raft.machine.settings import INERT_PREFIX, TOPIC_SETTINGS
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.limits import MAX_FRAME_BYTES
from chronosdb.wire.text import quoted


class _Config(NamedTuple):
    setting: str
    format: values.Format = values.LONG
    #: The default of a config that has no effect.
    inert_default: str | None = None


def _inert(name: str, default: str, kind: values.Format = values.LONG) -> tuple[str, _Config]:
    return name, _Config(INERT_PREFIX + name, kind, default)


_CODECS: Final = values.choice("producer", "uncompressed", "gzip", "snappy", "lz4", "zstd")
_KAFKA: Final = {
    "retention.ms": _Config("retention_ms", values.LIMIT),
    "retention.bytes": _Config("retention_bytes", values.LIMIT),
    "min.insync.replicas": _Config("min_insync"),
    "cleanup.policy": _Config("cleanup", values.POLICY),
    "delete.retention.ms": _Config("tombstone_ms"),
    "message.timestamp.type": _Config(
        "timestamp_type", values.choice("CreateTime", "LogAppendTime")
    ),
} | dict(
    [
        _inert("compression.type", "producer", _CODECS),
        _inert("file.delete.delay.ms", "60000"),
        _inert("flush.messages", values.LONG_MAX),
        _inert("flush.ms", values.LONG_MAX),
        _inert("index.interval.bytes", "4096"),
        _inert("local.retention.bytes", "-2"),
        _inert("local.retention.ms", "-2"),
        _inert("max.compaction.lag.ms", values.LONG_MAX),
        _inert("max.message.bytes", str(MAX_FRAME_BYTES)),
        _inert("message.downconversion.enable", "false", values.BOOLEAN),
        _inert("message.timestamp.after.max.ms", values.LONG_MAX),
        _inert("message.timestamp.before.max.ms", values.LONG_MAX),
        _inert("message.timestamp.difference.max.ms", values.LONG_MAX),
        _inert("min.cleanable.dirty.ratio", "0.5", values.RATIO),
        _inert("min.compaction.lag.ms", "0"),
        _inert("preallocate", "false", values.BOOLEAN),
        _inert("segment.bytes", "1073741824"),
        _inert("segment.index.bytes", "10485760"),
        _inert("segment.jitter.ms", "0"),
        _inert("segment.ms", "604800000"),
    ]
)
#: The configs that Kafka has too. The others begin with "chronos.".
KAFKA_CONFIGS: Final = frozenset(_KAFKA)
_CONFIGS: Final = _KAFKA | {
    f"chronos.{setting.replace('_', '.')}": _Config(setting)
    for setting in TOPIC_SETTINGS
    if setting not in {"replication", *(config.setting for config in _KAFKA.values())}
}
_FIXED: Final = {"unclean.leader.election.enable": "false", "remote.storage.enable": "false"}
#: Compaction leaves the dedup window alone. This one covers a producer's retries.
_COMPACTED_WINDOW_MS: Final = 10 * 60_000
_TOPIC_SOURCE = 1
_DEFAULT_SOURCE = 5
_NO_EFFECT: Final = "Has no effect in ChronosDB."


@dataclass(frozen=True, slots=True)
class TopicConfigs:
    """Translates configs, given a node's defaults. Raises KafkaError."""

    defaults: Mapping[str, int]

    @classmethod
    async def of(cls, call: Call, replication: int = 1) -> TopicConfigs:
        """Return the translation for topics with this replication factor."""
        return cls(await call.session.default_topic_settings(replication))

    def new_settings(self, configs: Mapping[str, str | None]) -> dict[str, int]:
        """Return the settings of a topic that a Kafka client creates."""
        settings, _ = self.changes({}, configs)
        if settings.get("cleanup") == 0:  # A native `create_topic` without it must still match.
            del settings["cleanup"]
        settings.setdefault("retention_ignores_offsets", 1)
        return settings

    def changes(
        self, own: Mapping[str, int], configs: Mapping[str, str | None]
    ) -> tuple[dict[str, int], list[str]]:
        """Return the settings to set and to reset in a topic that has `own`. None resets a config."""
        settings = {}
        reset = []
        for name, text in configs.items():
            if name in _CONFIGS and text is None:
                reset.append(_CONFIGS[name].setting)
            elif text is not None and (number := self._number(name, text.strip())) is not None:
                settings[_CONFIGS[name].setting] = number
        after = {**self.defaults, **{k: v for k, v in own.items() if k not in reset}, **settings}
        newly_compacted = settings.get("cleanup") and not own.get("cleanup")
        windows = after["retention_ms"], newly_compacted and _COMPACTED_WINDOW_MS
        if 0 < (window_ms := min(filter(None, windows), default=0)) < after["dedup_window_ms"]:
            settings.setdefault("dedup_window_ms", window_ms)
        return settings, [name for name in reset if name in own and name not in settings]

    def describe(self, own: Mapping[str, int], names: Collection[str] = ()) -> list[Response]:
        """Describe the named configs, or else all, of a topic that has the settings `own`."""
        fixed = {"config_source": _DEFAULT_SOURCE, "config_type": values.BOOLEAN_TYPE}
        configs: list[Response] = [
            {"name": name, "value": text, "read_only": True, **fixed}
            for name, text in _FIXED.items()
        ]
        configs += [
            {
                "name": name,
                "value": self.value(own, name),
                "config_source": _TOPIC_SOURCE if config.setting in own else _DEFAULT_SOURCE,
                "config_type": config.format.config_type,
                "documentation": None if config.inert_default is None else _NO_EFFECT,
            }
            for name, config in _CONFIGS.items()
        ]
        return [config for config in configs if not names or config["name"] in names]

    def value(self, own: Mapping[str, int], name: str) -> str:
        """Return a config's value in a topic that has the settings `own`."""
        setting, kind, default = _CONFIGS[name]
        if setting in own:
            return kind.show(own[setting])
        return kind.show(self.defaults[setting]) if default is None else default

    def _number(self, name: str, text: str) -> int | None:
        """Return the value of a config's setting, or None if there is nothing to store."""
        check_name(name)
        if name in _FIXED:
            if text.lower() != _FIXED[name]:
                raise invalid_config(f"ChronosDB supports only {name}={_FIXED[name]}")
            return None
        setting, kind, inert_default = _CONFIGS[name]
        try:
            number = kind.parse(text)
            if inert_default is not None and number < TOPIC_SETTINGS[setting].low:
                raise InvalidArgument(f"cannot be {number}")  # noqa: TRY301
        except InvalidArgument as error:
            raise invalid_config(f"{name}: {error.message}") from None
        return number


def check_name(name: str) -> None:
    """Raise KafkaError unless topics have this config."""
    if name not in _CONFIGS and name not in _FIXED:
        known = ", ".join(sorted(n for n, one in _CONFIGS.items() if one.inert_default is None))
        raise invalid_config(
            f"ChronosDB has no topic config {quoted(name)}; those with an effect are {known}"
        )


def invalid_config(message: str) -> KafkaError:
    """Build Kafka's error for a bad config."""
    return KafkaError(ErrorCode.invalid_config, message)
