"""Reads the results of jobs that many tasks ask for at once, with one request for each partition."""

from contextlib import suppress
from typing import Final

import anyio
import anyio.lowlevel

from chronosdb.client.network.cluster import Cluster
from chronosdb.common.gathering import Gatherer
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError
from chronosdb.wire.messages.events import MAX_BATCH_IDS

#: Fewer callers ask for their stories at once. Those whose jobs still run thus save a round trip.
_CALLERS_MIN: Final = 16

#: A topic, a partition and a group; a job's id and offset.
type _Source = tuple[str, int, str]
type _Job = tuple[bytes, int]


def result_gatherer(cluster: Cluster) -> Gatherer[_Source, _Job, str | None]:
    """Return a gatherer whose values are as in `GotResults`. It leaves all errors to the stories."""

    async def read(source: _Source, jobs: list[_Job]) -> dict[_Job, str | None]:
        if len(jobs) >= _CALLERS_MIN:
            with suppress(ChronosError):
                reply = await cluster.call(m.GetResults(0, *source, jobs))
                return dict(zip(jobs, reply.results, strict=True))
        return dict.fromkeys(jobs)

    return Gatherer(read, MAX_BATCH_IDS, anyio.Event, anyio.lowlevel.checkpoint)
