"""The translation between Kafka's topic configs and ChronosDB's topic settings."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from chronosdb.node.frontends.kafka.errors import KafkaError
from chronosdb.node.frontends.kafka.schema import ErrorCode, Response
from chronosdb.raft.machine.settings import TOPIC_SETTINGS
from chronosdb.wire.text import quoted

_KAFKA_NAMES: Final = {
    "retention_ms": "retention.ms",
    "retention_bytes": "retention.bytes",
    "min_insync": "min.insync.replicas",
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
    "cleanup.policy": "delete",
    "message.timestamp.type": "CreateTime",
    "unclean.leader.election.enable": "false",
}
#: Configs that only tune Kafka's files.
_IGNORED: Final = ("compression.type", "segment.bytes", "segment.ms", "segment.index.bytes")
_TOPIC_SOURCE, _DEFAULT_SOURCE = 1, 5
_STRING_TYPE, _LONG_TYPE = 2, 5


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
        if not re.fullmatch(r"-?[0-9]{1,19}", value.strip()):
            raise _invalid(f"{name} must be a whole number, not {quoted(value)}")
        setting, number = _SETTINGS[name], int(value.strip())
        if setting in _LIMITS:  # Long.MAX_VALUE is another common way to say "no limit".
            number = 0 if number == -1 or number > TOPIC_SETTINGS[setting].high else number or 1
        settings[setting] = number
    if 0 < settings.get("retention_ms", 0) < defaults["dedup_window_ms"]:
        settings.setdefault("dedup_window_ms", settings["retention_ms"])
    return settings


def to_configs(own: Mapping[str, int], defaults: Mapping[str, int]) -> list[Response]:
    """Describe all configs of a topic that has the settings `own`."""
    fixed = {"read_only": True, "config_source": _DEFAULT_SOURCE, "config_type": _STRING_TYPE}
    configs: list[Response] = [{"name": n, "value": v, **fixed} for n, v in _FIXED.items()]
    for name, setting in _SETTINGS.items():
        value = own.get(setting, defaults[setting])
        configs.append(
            {
                "name": name,
                "value": str(-1 if setting in _LIMITS and not value else int(value)),
                "config_source": _TOPIC_SOURCE if setting in own else _DEFAULT_SOURCE,
                "config_type": _LONG_TYPE,
            }
        )
    return configs


def _invalid(message: str) -> KafkaError:
    return KafkaError(ErrorCode.invalid_config, message)
