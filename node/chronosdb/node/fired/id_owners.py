"""Decides what the present owner of a typed task's id means for the id's failed jobs (I47).

A later send supersedes them, so that the id succeeds only once. An id without an owner goes to the copy
that runs its job again, which lookups, cancels and sends then find like any other job.
"""

from collections.abc import Sequence

import numpy as np

from chronosdb.node.fired.locating import readable
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored.page import Page
from chronosdb.node.peers.task_messages import FailedJob, Resolution
from chronosdb.wire.batch import TARGETED
from chronosdb.wire.letters import split_failure_info
from chronosdb.wire.tasks import JOB_GROUP


async def judge_by_id(leader: Partition, jobs: Sequence[FailedJob]) -> dict[int, Resolution]:
    """Return, by index, which jobs are "superseded", have "passed" to a copy, or are "unnamed"."""
    own = {row: job for row, job in enumerate(jobs) if job.group == JOB_GROUP}
    if not own:
        return {}
    last_failed = dict(sorted((job.message_id, job.offset) for job in own.values()))
    ids = list(last_failed)
    owners = dict(zip(ids, await leader.read(leader.last_known, ids), strict=True))
    later = {name: at for name, at in owners.items() if at is not None and at > last_failed[name]}
    origins = await _origins(leader, list(later.values()))
    words: dict[int, Resolution] = {}
    for row, job in own.items():
        origin = origins.get(later.get(job.message_id, -1), -1)
        if max(origin, last_failed[job.message_id]) > job.offset:
            words[row] = "superseded"
        elif origin == job.offset:
            words[row] = "passed"
        elif owners[job.message_id] is None:
            words[row] = "unnamed"
    return words


async def _origins(leader: Partition, wanted: list[int]) -> dict[int, int]:
    """Return the offset at which each event's job was sent. A copy has that of its original."""
    offsets = await readable(leader, wanted)
    origins = {}

    def note(first: int, page: Page) -> None:
        for row, offset in enumerate(offsets[first : first + page.batch.count]):
            is_copy = page.batch.flags[row] & TARGETED
            failure = split_failure_info(page.batch.meta(row))[0] if is_copy else None
            origins[offset] = failure.offset if failure else offset

    await leader.events.bulk.visit(np.array(offsets, np.int64), note)
    return origins
