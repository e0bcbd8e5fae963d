"""The wiring of a node's journal to its commit loop."""

from chronosdb.node.broker.opener import PartitionOpener
from chronosdb.node.integrity.journal import JournalKeeper
from chronosdb.node.metadata.upgrade import Finalizer
from chronosdb.raft import FeatureLevel


def start_journal(keeper: JournalKeeper, opener: PartitionOpener, finalizer: Finalizer) -> None:
    """Give the commit loop a new journal. The last run's must have been replayed."""
    opener.loop.use(
        keeper.create(opener.defaults.log),
        # A version that knows no journal must already refuse the data directory.
        lambda: finalizer.pinned_level >= FeatureLevel.V2,
    )
