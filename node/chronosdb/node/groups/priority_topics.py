"""The topics in which Celery and Django keep a queue's tasks of other priorities.

A node needs to know them, because a queue's pause and limits also apply to its priorities.

A priority can be resumed while its queue stays paused. The metadata has no field for that, so it is
stored as an *exemption*: a pause of the priority whose reason names the time of the queue's pause. It
has no effect on any other pause of the queue.
"""

import re
from typing import Final

from chronosdb.raft import GroupInfo

#: A stored format, which must never be reworded; see raft/FORMAT.md.
_EXEMPTION: Final = "resumed during its queue's pause, which began at "
#: By the integration's group: what it appends to the name of a queue's own topic.
_SUFFIXES: Final = {
    "celery": re.compile(r"__p[0-9]+\Z"),
    "django": re.compile(r"\.(?:high|low)\Z"),
}


def queue_topic(topic: str, group: str) -> str:
    """Return the topic of the queue that `topic` is a priority of, or else `topic` itself."""
    suffix = _SUFFIXES.get(group)
    return topic if suffix is None else suffix.sub("", topic)


def exemption(queue: GroupInfo) -> str:
    """Return the reason that exempts a priority from its queue's present pause."""
    return f"{_EXEMPTION}{queue.paused_ms}"


def is_exemption(reason: str) -> bool:
    """Tell whether a pause with this reason is only an exemption."""
    return reason.startswith(_EXEMPTION)
