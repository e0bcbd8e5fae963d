"""The translation between Kafka's topic configs and ChronosDB's topic settings."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from chronosdb.node.frontends.kafka.errors import KafkaError
from chronosdb.node.frontends.kafka.schema import ErrorCode, Response
from chronosdb.raft.machine.settings import TOPIC_SETTINGS
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.retention import CLEANUP, cleanup_number
from chronosdb.wire.text import quoted

_KAFKA_NAMES: Final = {
    "retention_ms": "retention.ms",
    "retention_bytes": "retention.bytes",
    "min_insync": "min.insync.replicas",
    "cleanup": "cleanup.policy",
    "tombstone_ms": "delete.retention.ms",
}
#: The setting behind each config.
_SETTINGS: Final = {
    _KAFKA_NAMES.get(setting, f"chronos.{setting.replace('_', '.')}"): setting
    for setting in TOPIC_SETTINGS
    if setting != "replication"
}
#: Settings in which "no limit" is 0, where Kafka has -1.
_LIMITS: Final = ("retention_ms", "retention_bytes")
_FIXED: Final = {
    "message.timestamp.type": "CreateTime",
    "unclean.leader.election.enable": "false",
}
#: Configs that only tune Kafka's files.
_IGNORED: Final = ("compression.type", "segment.bytes", "segment.ms", "segment.index.bytes")
#: Compaction leaves the dedup window alone. This one covers a producer's retries.
_COMPACTED_WINDOW_MS: Final = 10 * 60_000
_TOPIC_SOURCE, _DEFAULT_SOURCE = 1, 5
_STRING_TYPE, _LONG_TYPE, _LIST_TYPE = 2, 5, 7


def to_settings(configs: Mapping[str, str | None], defaults: Mapping[str, int]) -> dict[str, int]:
    """Return the settings for a new topic's configs, or raise KafkaError."""
    settings = {}
    for name, value in configs.items():
        if value is None or name in _IGNORED or _FIXED.get(name) == value:
            continue
        if name in _FIXED:
            raise _invalid(f"ChronosDB supports only {name}={_FIXED[name]}")
        if name not in _SETTINGS:
            known = ", ".join(sorted(_SETTINGS))
            raise _invalid(f"ChronosDB has no topic config {quoted(name)}; it has {known}")
        if _SETTINGS[name] == "cleanup":
            settings["cleanup"] = _cleanup(value)
            continue
        if not re.fullmatch(r"-?[0-9]{1,19}", value.strip()):
            raise _invalid(f"{name} must be a whole number, not {quoted(value)}")
        setting, number = _SETTINGS[name], int(value.strip())
        if setting in _LIMITS:  # Long.MAX_VALUE is another common way to say "no limit".
            number = 0 if number == -1 or number > TOPIC_SETTINGS[setting].high else number or 1
        settings[setting] = (
            min(number, TOPIC_SETTINGS[setting].high) if setting == "tombstone_ms" else number
        )
    if settings.get("cleanup") == 0:  # The default, which a cluster at any feature level accepts.
        del settings["cleanup"]
    windows = settings.get("retention_ms"), settings.get("cleanup") and _COMPACTED_WINDOW_MS
    if 0 < (window_ms := min(filter(None, windows), default=0)) < defaults["dedup_window_ms"]:
        settings.setdefault("dedup_window_ms", window_ms)
    return settings


def _cleanup(policy: str) -> int:
    try:
        return cleanup_number(policy)
    except InvalidArgument as error:
        raise _invalid(error.message) from None


def to_configs(own: Mapping[str, int], defaults: Mapping[str, int]) -> list[Response]:
    """Describe all configs of a topic that has the settings `own`."""
    fixed = {"read_only": True, "config_source": _DEFAULT_SOURCE, "config_type": _STRING_TYPE}
    configs: list[Response] = [{"name": n, "value": v, **fixed} for n, v in _FIXED.items()]
    for name, setting in _SETTINGS.items():
        value = own.get(setting, defaults[setting])
        number = -1 if setting in _LIMITS and not value else int(value)
        configs.append(
            {
                "name": name,
                "value": CLEANUP[number] if setting == "cleanup" else str(number),
                "config_source": _TOPIC_SOURCE if setting in own else _DEFAULT_SOURCE,
                "config_type": _LIST_TYPE if setting == "cleanup" else _LONG_TYPE,
            }
        )
    return configs


def _invalid(message: str) -> KafkaError:
    return KafkaError(ErrorCode.invalid_config, message)
