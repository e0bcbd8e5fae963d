"""An elected leader always has every committed record."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chronosdb.node.controller.election_rules import ReplicaPosition, winner
from chronosdb.node.replication.quorum import quorum

NODES = ("a", "b", "c", "d", "e")


class Model:
    """A model of one partition: its replicas' logs, its leader and its committed records."""

    def __init__(self, isr: tuple[str, ...]) -> None:
        self.isr = isr
        #: By node: the epoch under which each record was written.
        self.logs: dict[str, list[int]] = {node: [] for node in isr}
        self.promised = dict.fromkeys(isr, 0)
        self.leader = isr[0]
        self.epoch = 1
        self.committed: list[int] = []

    def append(self) -> None:
        """Append a record at the leader, unless it is fenced."""
        if self.promised[self.leader] <= self.epoch:
            self.logs[self.leader].append(self.epoch)

    def replicate(self, node: str) -> None:
        """Copy the leader's log to a follower, unless either is fenced."""
        if max(self.promised[node], self.promised[self.leader]) <= self.epoch:
            self.logs[node] = list(self.logs[self.leader])
            self._commit()

    def _commit(self) -> None:
        ours = self.logs[self.leader]
        same = [node for node in self.isr if self.logs[node] == ours]
        # Only under its own epoch: an older record may yet be overruled.
        if len(same) >= quorum(len(self.isr)) and ours and ours[-1] == self.epoch:
            self.committed = list(ours)

    def elect(self, answering: frozenset[str], fit: list[str]) -> None:
        positions = {}
        for node in answering & set(self.isr):
            self.promised[node] = self.epoch + 1
            log = self.logs[node]
            positions[node] = ReplicaPosition(log[-1] if log else 0, len(log))
        leader = winner(self.isr, positions, fit)
        if leader is not None:
            self.leader = leader
            self.epoch = self.epoch + 1
            # The EPOCH record.
            self.logs[leader].append(self.epoch)


_steps = st.one_of(
    st.just(("append",)),
    st.tuples(st.just("replicate"), st.sampled_from(NODES)),
    st.tuples(st.just("elect"), st.frozensets(st.sampled_from(NODES)), st.permutations(NODES)),
)


@pytest.mark.long
@given(st.integers(1, 5), st.lists(_steps, max_size=40), st.integers(1, 5))
@settings(max_examples=150, deadline=None)
def test_every_leader_has_all_committed_records(
    size: int, steps: list[tuple[object, ...]], fit: int
) -> None:
    model = Model(NODES[:size])
    for step in steps:
        match step:
            case ("append",):
                model.append()
            case ("replicate", str(node)) if node in model.isr:
                model.replicate(node)
            case ("elect", frozenset() as answering, list() as order):
                model.elect(answering, order[:fit])
        ours = model.logs[model.leader]
        assert ours[: len(model.committed)] == model.committed


def test_an_election_needs_responses_that_intersect_every_quorum() -> None:
    caught_up = ReplicaPosition(3, 100)
    for size, enough in ((1, 1), (2, 1), (3, 2), (4, 2), (5, 3)):
        isr = NODES[:size]
        for answers in range(size + 1):
            positions = dict.fromkeys(isr[:answers], caught_up)
            assert (winner(isr, positions, isr) is not None) == (answers >= enough)


def test_logs_rank_by_epoch_then_length_then_preference() -> None:
    positions = {
        "a": ReplicaPosition(3, 100),
        "b": ReplicaPosition(3, 100),
        "c": ReplicaPosition(2, 900),
    }
    assert winner(("a", "b", "c"), positions, ("b", "a")) == "b"
    assert winner(("a", "b", "c"), positions, ("c", "a")) == "a"


@pytest.mark.parametrize(("fit", "leader"), [(("b", "c"), "b"), (("c",), None), ((), None)])
def test_an_ineligible_best_log_can_be_skipped_if_all_respond(
    fit: tuple[str, ...], leader: str | None
) -> None:
    """Records that only one of three replicas has were never committed."""
    positions = {
        "a": ReplicaPosition(3, 100),
        "b": ReplicaPosition(3, 90),
        "c": ReplicaPosition(3, 80),
    }
    assert winner(("a", "b", "c"), positions, fit) == leader


def test_a_longer_log_of_an_older_epoch_cannot_win() -> None:
    positions = {
        "a": ReplicaPosition(1, 900),
        "b": ReplicaPosition(2, 100),
        "c": ReplicaPosition(2, 100),
    }
    assert winner(("a", "b", "c"), positions, ("a",)) is None
    assert winner(("a", "b", "c"), positions, ("a", "c")) == "c"


def test_replicas_outside_the_isr_do_not_count() -> None:
    assert winner(("a",), {"b": ReplicaPosition(9, 900)}, ("a", "b")) is None
    assert (
        winner(("a",), {"a": ReplicaPosition(1, 0), "b": ReplicaPosition(9, 900)}, ("b", "a"))
        == "a"
    )
