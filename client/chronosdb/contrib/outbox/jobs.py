"""The rows that hold the jobs of typed tasks.

They have no verbs or columns of their own, so that a relay of the previous release sends them too,
as plain events. A job's verb is `PUBLISH_JOB`, or else it has the headers "task" and "send".
"""

from hashlib import blake2b
from typing import Final

from chronosdb.client import Event
from chronosdb.contrib.outbox.table import UNTIL_STARTED, Verb

PUBLISH_JOB: Final = f"publish{UNTIL_STARTED}"


def is_job(verb: Verb, event: Event) -> bool:
    """Tell whether a typed task has written a row."""
    return verb == PUBLISH_JOB or (verb != "publish" and {"task", "send"} <= event.meta.keys())


def job_token(event: Event, created_ms: int) -> bytes:
    """Return the token of a row's job, which both its writer and the relay can work out."""
    name = repr((created_ms, event.message_id, event.meta.get("send"), event.schedule_ts))
    return blake2b(name.encode() + event.payload, digest_size=16).digest()
