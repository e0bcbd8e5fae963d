"""Turns proposals and due timers into a write group. Nothing is written or answered here."""

from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.due import NOTHING, Due, joined
from chronosdb.node.partition.writing.coalescing import Published, coalesce
from chronosdb.node.partition.writing.proposals import PublishProposal
from chronosdb.node.partition.writing.staging import Proposal, Staging
from chronosdb.node.runtime import errors
from chronosdb.node.runtime.disk.loop_reads import ReadNeeded
from chronosdb.wal import CorruptRecord, Draft, OutOfFiles, OutOfRange
from chronosdb.wire.errors import ChronosError

#: A write group is closed after this many disk reads for its proposals, because timers wait for it.
READS_MAX: Final = 16
#: A read for one proposal that fails with these fails only that proposal.
READ_ERRORS: Final = (CorruptRecord, OutOfFiles, OutOfRange)


class WriteGroup(Struct, frozen=True):
    """The records of one commit, ready to append to the log."""

    drafts: list[Draft]
    #: The published batches, each with a map from message id to offset.
    published: Sequence[Published]
    #: Taken out of the wheel for this group.
    expired: Due
    #: `expired`, plus this group's new events that are already due.
    fired: Due
    #: Whether it holds a transaction's effects; see `Staging.has_effects`.
    has_effects: bool
    nbytes: int


class Decisions(Struct):
    """The proposals of a write group, split into accepted, refused and awaiting a read."""

    staging: Staging
    accepted: list[Proposal] = []
    drafts: list[Draft] = []
    refused: list[tuple[Proposal, ChronosError]] = []
    #: The disk reads that proposals need. If there are any, the group must be decided again
    #: afterwards, and the other decisions were made only to find more reads.
    reads: list[tuple[Proposal, ReadNeeded]] = []
    #: The due timers, which are out of the wheel.
    expired: Due = NOTHING

    def add(self, proposal: Proposal) -> None:
        """Decide a proposal, unless the group already needs too many reads."""
        if len(self.reads) == READS_MAX:
            return
        try:
            draft = proposal.decide(self.staging)
        except ReadNeeded as needed:
            self.reads.append((proposal, needed))
        except ChronosError as error:
            self.refused.append((proposal, error))
        except READ_ERRORS as error:
            self.refused.append((proposal, errors.from_log_error(error)))
        else:
            self.accepted.append(proposal)
            if draft is not None:
                self.drafts.append(draft)

    def add_singles(self, singles: Sequence[PublishProposal]) -> None:
        """Decide one-event publishes, all at once if each of them can be stored."""
        try:
            draft = None if self.reads else PublishProposal.decide_together(singles, self.staging)
        except ReadNeeded as needed:
            self.reads.append((singles[-1], needed))
            return
        except (ChronosError, *READ_ERRORS):
            draft = None
        if draft is None:
            for single in singles:
                self.add(single)
        else:
            self.accepted += singles
            self.drafts.append(draft)

    def group(self) -> WriteGroup:
        """Merge the accepted proposals' records, and add a FIRE record for the due timers."""
        staging = self.staging
        drafts = self.drafts
        expired = self.expired
        fired = staging.remaining(expired) if staging.withdrawn else expired
        if staging.due:
            fired = joined([fired, *staging.due]).ordered()
        if len(fired.offsets):
            drafts.append(records.fire(fired, staging.now_ms, staging.epoch))
        merged = drafts
        published = staging.published
        if len(published) > 1:
            merged, published = coalesce(merged, published)
        nbytes = 0
        for draft in merged:
            nbytes += draft.nbytes
        return WriteGroup(merged, published, expired, fired, staging.has_effects, nbytes)
