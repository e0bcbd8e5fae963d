"""Granting and counting pre-votes."""

import pytest

from chronosdb.raft.consensus.messages import check
from chronosdb.raft.consensus.pre_vote import PreVote, answer

VOTERS = ("a", "b", "c", "d", "e")


def test_winning_needs_a_majority_of_distinct_voters():
    pre_vote = PreVote()
    request = pre_vote.begin("a", 5, (10, 4))
    check(request)
    yes = answer(request, 4, (10, 4), leader_is_active=False)
    check(yes)
    assert not pre_vote.is_won("b", yes, VOTERS)
    assert not pre_vote.is_won("b", yes, VOTERS)
    assert not pre_vote.is_won("stranger", yes, VOTERS)
    assert pre_vote.is_won("c", yes, VOTERS)


@pytest.mark.parametrize(
    ("term", "last", "heard", "granted"),
    [
        (4, (10, 4), False, True),
        (4, (9, 4), False, True),
        (4, (99, 3), False, True),
        (4, (11, 4), False, False),
        (4, (1, 5), False, False),
        (4, (10, 4), True, False),
        (5, (10, 4), False, False),
    ],
)
def test_a_stale_log_old_term_or_live_leader_denies_the_pre_vote(term, last, heard, granted):
    request = PreVote().begin("a", 5, (10, 4))
    assert answer(request, term, last, leader_is_active=heard)["granted"] is granted


def test_responses_to_another_round_are_ignored():
    pre_vote = PreVote()
    old = answer(pre_vote.begin("a", 5, (10, 4)), 4, (10, 4), leader_is_active=False)
    new = answer(pre_vote.begin("a", 6, (10, 4)), 4, (10, 4), leader_is_active=False)
    assert not pre_vote.is_won("b", old, ("a", "b"))
    pre_vote.end()
    assert not pre_vote.is_won("b", new, ("a", "b"))
