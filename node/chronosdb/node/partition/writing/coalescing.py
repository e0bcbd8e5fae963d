"""Merging the small publishes of one write group into a single log record.

Otherwise, concurrent single-event publishes would each cost a record header, a checksum, a cache
entry and a separate copy operation in every delivery.

Adjacent publishes of one event are combined before they are validated against the partition's
state (`gather_singles`), so that they share that work too. Others are merged afterwards.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby
from typing import Final, TypeAlias

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.reader import Stored
from chronosdb.node.partition.stored.records import Kind
from chronosdb.node.partition.writing.proposals import PublishProposal
from chronosdb.node.partition.writing.staging import Proposal
from chronosdb.wal import Draft
from chronosdb.wire import BatchBuilder, EventBatch
from chronosdb.wire.single import SingleEvent

#: Maximum size of a coalesced batch; small, because coalescing copies the events.
COALESCED_BYTES: Final = 64 * 1024

#: A stored batch and its offsets by id.
Published: TypeAlias = tuple[Stored, Mapping[bytes, int]]


def gather_singles(proposals: Sequence[Proposal]) -> list[Proposal | list[PublishProposal]]:
    """Return proposals in order, with adjacent one-event publishes collected into lists."""
    items: list[Proposal | list[PublishProposal]] = []
    run: list[PublishProposal] | None = None
    size = 0
    for proposal in proposals:
        if type(proposal) is PublishProposal and type(proposal.events) is SingleEvent:
            size += proposal.nbytes
            if run is None or size > COALESCED_BYTES:
                run = []
                size = proposal.nbytes
                items.append(run)
            run.append(proposal)
        else:
            run = None
            items.append(proposal)
    return items


def coalesce(
    drafts: Sequence[Draft], published: Sequence[Published]
) -> tuple[list[Draft], list[Published]]:
    """Merge adjacent small PUBLISH records before they are written, keeping offsets and order."""
    joined_drafts: list[Draft] = []
    joined: list[Published] = []
    waiting = iter(published)
    for publishes, adjacent in groupby(drafts, lambda draft: draft.kind == Kind.PUBLISH):
        if not publishes:
            for draft in adjacent:
                joined_drafts.append(draft)
                if draft.offsets:  # An ATOMIC record with events.
                    joined.append(next(waiting))
            continue
        for run in _runs([(draft, next(waiting)) for draft in adjacent]):
            draft, stored = run[0] if len(run) == 1 else _merge(run)
            joined_drafts.append(draft)
            joined.append(stored)
    return joined_drafts, joined


_Written: TypeAlias = tuple[Draft, Published]


def _runs(written: Sequence[_Written]) -> Iterator[list[_Written]]:
    """Group adjacent publishes into lists of at most COALESCED_BYTES, each to become one record."""
    run: list[_Written] = []
    size = 0
    for publish in written:
        nbytes = len(publish[1][0].batch.blob)
        if run and size + nbytes > COALESCED_BYTES:
            yield run
            run = []
            size = 0
        run.append(publish)
        size += nbytes
    yield run


def _merge(run: Sequence[_Written]) -> _Written:
    """Combine several publishes into one PUBLISH record and one stored batch."""
    builder = BatchBuilder()
    ids: dict[bytes, int] = {}
    for _, (stored, offsets) in run:
        builder.add(stored.batch, 0, stored.batch.count)
        ids.update(offsets)
    first, (start, _) = run[0]
    batch = EventBatch(builder.build())
    draft = records.publish(batch, first.ts_ms, first.epoch)
    return draft, (Stored(batch, start.start, start.published_ms), ids)
