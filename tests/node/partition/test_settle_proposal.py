"""Acks join a queued proposal only while it can still answer them."""

from chronosdb.node.partition.stored.records import SettleReason
from chronosdb.node.partition.writing.proposals import SettleProposal
from chronosdb.wire.errors import NotLeader


def test_a_refused_proposal_takes_no_more_acks():
    outcomes = []
    error = NotLeader("deposed")
    proposal = SettleProposal("g", None, SettleReason.PURGED)
    proposal.add([(0, 1)], outcomes.append)
    assert proposal.open
    proposal.refused(error)
    assert outcomes == [error]
    assert proposal.open is False
