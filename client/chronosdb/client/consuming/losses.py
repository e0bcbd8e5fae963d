"""Names the started jobs that a consumer interrupts or loses, at a limited rate (guarantee I41).

A node that is down, or has just taken over, cannot know these jobs.
"""

import logging
from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import Final
from weakref import WeakKeyDictionary

import anyio

from chronosdb.client.consuming.attachment import Attachment, SubscriptionOptions
from chronosdb.client.consuming.chunk import OPEN, Chunk
from chronosdb.client.runtime.log import log, worker_log
from chronosdb.client.runtime.signal import Signal
from chronosdb.wire import messages as m
from chronosdb.wire.errors import LeaseLost
from chronosdb.wire.member_tags import entry_of, tag_of
from chronosdb.wire.text import LISTED_MAX, listed, text_id

#: Further jobs can join a line for this long.
_GATHER_S: Final = 1.0


def log_tag(options: SubscriptionOptions) -> None:
    """Log the tag by which a new leader would miss a worker that a node has accepted."""
    if options.slots:
        tag = tag_of(entry_of(options.member))
        log.info("joining group %s of topic %s with the tag %s", options.group, options.topic, tag)


class Losses:
    """The jobs of one subscription that the next log lines will name."""

    def __init__(self) -> None:
        self._counts = Counter[str]()
        self._ids = defaultdict[str, list[str]](list)
        self._added = Signal()
        self._noted = WeakKeyDictionary[Chunk, set[int]]()

    def add(self, reason: str, chunk: Chunk, indices: Iterable[int]) -> None:
        """Note events that the application has taken. Only its unsettled jobs count, each once."""
        for index in indices:
            is_job = chunk.marks[index] == OPEN and index not in chunk.reserved
            if not is_job or index in chunk.stopping or index in self._noted.get(chunk, ()):
                continue
            self._noted.setdefault(chunk, set()).add(index)
            self._counts[reason] += 1
            if self._counts[reason] <= LISTED_MAX:
                self._ids[reason].append(repr(text_id(chunk.batch.message_id(index))))
            self._added.fire()

    def check(
        self, attachment: Attachment, chunk: Chunk, indices: Iterable[int], response: m.Answer
    ) -> None:
        """Note jobs as lost if that is the response to their renewal, and they have not moved on."""
        is_lost = isinstance(response, m.Failed) and response.code == LeaseLost.code
        if is_lost and chunk.attachment is attachment:
            self.add("lease_lost", chunk, indices)

    async def run(self, options: SubscriptionOptions) -> None:
        """Log the noted jobs until cancelled."""
        while True:
            if not self._counts:
                await self._added.wait()
            await anyio.sleep(_GATHER_S)
            self.flush(options)

    def flush(self, options: SubscriptionOptions) -> None:
        """Log the noted jobs. Only a worker warns: other consumers may leave events on purpose."""
        logger, level = (worker_log, logging.WARNING) if options.slots else (log, logging.INFO)
        for reason, count in self._counts.items():
            logger.log(
                level,
                "jobs may run again: reason=%s topic=%s group=%s count=%d ids=%s",
                reason,
                options.topic,
                options.group,
                count,
                listed(self._ids[reason], count),
            )
        self._counts.clear()
        self._ids.clear()
