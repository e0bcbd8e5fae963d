"""The topics in which Celery and Django keep a queue's tasks of other priorities.

A node needs to know them, because a queue's pause and limits also apply to its priorities.
"""

from __future__ import annotations

import re
from typing import Final

#: By the integration's group: what it appends to the name of a queue's own topic.
_SUFFIXES: Final = {
    "celery": re.compile(r"__p[0-9]+\Z"),
    "django": re.compile(r"\.(?:high|low)\Z"),
}


def queue_topic(topic: str, group: str) -> str:
    """Return the topic of the queue that `topic` is a priority of, or else `topic` itself."""
    suffix = _SUFFIXES.get(group)
    return topic if suffix is None else suffix.sub("", topic)
