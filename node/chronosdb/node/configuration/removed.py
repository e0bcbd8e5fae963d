"""The last release's settings that are gone, and why none is needed."""

import re
from typing import Final

_REMOVED: Final = {
    "kafka_rejoin_grace": "a Kafka group's members get their session timeout after a restart",
}


def explain_removal(name: str, source: str) -> str | None:
    """Return the error message for a key, variable or flag, if its setting has been removed."""
    key = re.sub(r"[-.]", "_", name.removeprefix("--").removeprefix("CHRONOS_").lower())
    if key not in _REMOVED:
        return None
    return f'delete "{name}" (from {source}): this setting is gone, because {_REMOVED[key]}'
