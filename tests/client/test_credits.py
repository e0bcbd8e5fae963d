import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, consumes, invariant, rule

from chronosdb.client.consuming.credits import Credits, NodeCredits
from chronosdb.wire.errors import ProtocolError

CAPACITY = 8


class Node:
    """A model node that sees grants and recalls immediately."""

    def __init__(self, account: NodeCredits) -> None:
        self.account = account
        self.attached = False
        self.credits = 0


class Flow(RuleBasedStateMachine):
    """A model of random deliveries, settlements and node changes."""

    nodes = Bundle[Node]("nodes")

    def __init__(self) -> None:
        super().__init__()
        self.credits = Credits(CAPACITY)
        self.active: list[Node] = []
        #: Accounts with events held by the application, including removed accounts.
        self.holding: list[NodeCredits] = []

    @rule(target=nodes)
    def add_node(self) -> Node:
        node = Node(self.credits.add())
        self.active.append(node)
        return node

    @rule(node=consumes(nodes))
    def remove_node(self, node: Node) -> None:
        self.credits.remove(node.account)
        self.active.remove(node)
        self.rebalance()

    @rule(node=nodes)
    def attach_or_detach(self, node: Node) -> None:
        node.attached = not node.attached
        if node.attached:
            node.credits = self.credits.attach(node.account)
        else:
            self.credits.detach(node.account)
            node.credits = 0
        self.rebalance()

    @rule(node=nodes, data=st.data())
    def receive(self, node: Node, data: st.DataObject) -> None:
        count = data.draw(st.integers(0, node.credits))
        self.credits.receive(node.account, count)
        node.credits -= count

    @rule(node=nodes, data=st.data())
    def hand_out(self, node: Node, data: st.DataObject) -> None:
        self.credits.hand_out(node.account, data.draw(st.integers(0, node.account.buffered)))
        if node.account not in self.holding:
            self.holding.append(node.account)
        self.rebalance()

    @rule(data=st.data())
    def settle(self, data: st.DataObject) -> None:
        if self.holding:
            account = data.draw(st.sampled_from(self.holding))
            self.credits.settle(account, data.draw(st.integers(0, account.held)))
            self.rebalance()

    @rule()
    def take_turns(self) -> None:
        self.credits.rotate()
        self.rebalance()

    def rebalance(self) -> None:
        """Recall and grant credits as `Membership` does after each change."""
        for node in self.active:
            count = self.credits.excess(node.account)
            self.credits.recalled(node.account, count)
            node.credits -= count
        for node in self.active:
            if node.attached:
                node.credits += self.credits.next_grant(node.account)

    @invariant()
    def no_credit_is_made_or_lost(self) -> None:
        credits_ = self.credits
        assert (
            credits_.granted + credits_.buffered + credits_.held + credits_.spare
            == credits_.capacity
        )
        assert credits_.held == sum(
            account.held for account in {id(x): x for x in self.holding}.values()
        )
        assert credits_.granted == sum(node.credits for node in self.active)
        assert min(credits_.granted, credits_.buffered, credits_.held, credits_.spare) >= 0

    @invariant()
    def shares_are_even_and_complete(self) -> None:
        shares = [self.credits.share(node.account) for node in self.active]
        if shares:
            assert sum(shares) == CAPACITY - self.credits.held
            assert max(shares) - min(shares) <= 1

    @invariant()
    def every_node_has_its_share_when_the_buffer_is_empty(self) -> None:
        if self.credits.buffered or not all(node.attached for node in self.active):
            return
        for node in self.active:
            assert node.account.granted == self.credits.share(node.account)

    @invariant()
    def single_node_has_all_free_credits(self) -> None:
        if len(self.active) == 1 and self.active[0].attached and not self.credits.buffered:
            assert self.credits.granted == CAPACITY - self.credits.held


TestFlow = Flow.TestCase
TestFlow.settings = settings(max_examples=40, stateful_step_count=40)


def attached(credits_: Credits) -> NodeCredits:
    account = credits_.add()
    credits_.attach(account)
    return account


def test_more_events_than_credits_break_the_protocol() -> None:
    credits_ = Credits(3)
    with pytest.raises(ProtocolError, match="sent 4 events; it had 3 credits"):
        credits_.receive(attached(credits_), 4)


def test_node_cannot_return_more_credits_than_it_has() -> None:
    credits_ = Credits(3)
    with pytest.raises(ProtocolError, match="returned 4 credits; it had 3"):
        credits_.recalled(attached(credits_), 4)


def test_grants_are_batched_while_events_are_buffered() -> None:
    credits_ = Credits(8)
    account = attached(credits_)
    credits_.receive(account, 8)
    credits_.hand_out(account, 7)
    given = []
    for _ in range(7):
        credits_.settle(account, 1)
        given.append(credits_.next_grant(account))
    assert given == [0, 0, 0, 4, 0, 0, 0]


def test_grants_are_immediate_when_the_buffer_is_empty() -> None:
    """Otherwise an application that holds many events would starve."""
    credits_ = Credits(8)
    account = attached(credits_)
    credits_.receive(account, 8)
    credits_.hand_out(account, 8)
    credits_.settle(account, 1)
    assert credits_.next_grant(account) == 1


def test_node_without_credits_gets_a_grant_despite_a_full_buffer() -> None:
    credits_ = Credits(16)
    busy = credits_.add()
    empty = credits_.add()
    for account in (busy, empty):
        credits_.attach(account)
        credits_.receive(account, 8)
    credits_.hand_out(empty, 8)
    credits_.settle(empty, 1)
    assert credits_.next_grant(empty) == 1


def test_new_node_gets_its_share_by_recall() -> None:
    credits_ = Credits(9)
    first = attached(credits_)
    second = attached(credits_)
    assert credits_.excess(first) == 5
    assert second.granted == 0
    credits_.recalled(first, 5)
    assert credits_.next_grant(second) == 5


def test_scarce_credits_rotate_between_nodes() -> None:
    credits_ = Credits(1)
    accounts = [credits_.add() for _ in range(3)]
    assert credits_.scarce
    seen = set()
    for _ in range(3):
        for account in accounts:
            credits_.recalled(account, credits_.excess(account))
        given = [credits_.next_grant(account) for account in accounts]
        seen.add(given.index(1))
        credits_.rotate()
    assert seen == {0, 1, 2}


def test_node_with_held_events_gets_a_share_of_the_rest() -> None:
    credits_ = Credits(9)
    accounts = [credits_.add() for _ in range(3)]
    for account in accounts:
        credits_.attach(account)
    credits_.receive(accounts[0], 3)
    starved = [credits_.starved]
    credits_.hand_out(accounts[0], 3)
    starved.append(credits_.starved)
    for account in accounts:
        credits_.recalled(account, credits_.excess(account))
    assert [credits_.next_grant(account) for account in accounts] == [2, 0, 0]
    starved.append(credits_.starved)
    assert starved == [False, True, False]


def test_held_events_of_a_removed_node_reduce_all_shares() -> None:
    credits_ = Credits(4)
    gone, first, second = (credits_.add() for _ in range(3))
    credits_.attach(gone)
    credits_.receive(gone, gone.granted)
    credits_.hand_out(gone, gone.buffered)
    credits_.remove(gone)
    shares = sorted([credits_.share(first), credits_.share(second)])
    assert credits_.held == 1
    assert shares == [1, 2]


def test_credits_rotate_once_held_events_make_them_scarce() -> None:
    credits_ = Credits(3)
    accounts = [credits_.add() for _ in range(3)]
    for account in accounts:
        credits_.attach(account)
    scarce = [credits_.scarce]
    for account in accounts[:2]:
        credits_.receive(account, 1)
        credits_.hand_out(account, 1)
    scarce.append(credits_.scarce)
    assert scarce == [False, True]
    seen = set[int]()
    for _ in range(3):
        for account in accounts:
            credits_.recalled(account, credits_.excess(account))
        for account in accounts:
            credits_.next_grant(account)
        assert credits_.granted == 1
        assert credits_.starved is True
        seen |= {place for place, account in enumerate(accounts) if account.granted}
        credits_.rotate()
    assert seen == {0, 1, 2}


def test_a_node_with_plenty_of_credits_gets_more_in_bulk() -> None:
    pool = Credits(330)
    account = pool.add()
    pool.attach(account)
    grants = []
    for _ in range(22):
        pool.receive(account, 1)
        pool.hand_out(account, 1)
        pool.settle(account, 1)
        grants.append(pool.next_grant(account))
    assert grants == ([0] * 10 + [11]) * 2
