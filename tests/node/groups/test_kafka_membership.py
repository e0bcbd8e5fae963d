"""Random requests, disconnects and delays keep the invariants of a Kafka group."""

from collections import Counter
from contextlib import suppress
from random import Random

import pytest

from chronosdb.node.groups.kafka.membership import Membership
from chronosdb.node.groups.kafka.values import Assignment, Caller, GroupError, Join, Joined, State


class Run:
    def __init__(self, seed):
        self.random = Random(seed)
        self.group = Membership()
        self.now_s = 0
        self.ids = [""]
        self.waiting = []
        self.assigned = 0

    def send(self, method, *arguments, generation=None):
        def respond(result):
            self.waiting.remove(respond)  # Fails on a second response.
            if isinstance(result, Joined):
                assert result.member_id in [member.member_id for member in self.group.members()]
            elif isinstance(result, Assignment):
                assert int(result.data) == generation == self.group.generation
                self.assigned += 1

        self.waiting.append(respond)
        try:
            method(*arguments, self.now_s, respond)
        except GroupError as error:
            respond(error)

    def step(self):
        group = self.group
        pick = self.random.choice
        members = [(member.member_id, member.instance_id) for member in group.members()]
        stranger = (pick(["", pick(self.ids[-4:])]), pick([None, None, "", "a", "b"]))
        caller = Caller(*pick([*members, stranger]), group.generation - pick([0, 0, 0, 1]))
        match self.random.randrange(9):
            case 0 | 1 | 2:
                self.ids.append(f"m{len(self.ids)}")
                protocols = dict.fromkeys(pick(["x", "xy", "yx", "y"]), b"")
                topics = frozenset(pick(["t", "tu"]))
                confirms = pick([True, False])
                join = Join(
                    caller, "consumer", protocols, topics, 9, pick([3, 20]), confirms_id=confirms
                )
                self.send(group.join, join, self.ids[-1])
            case 3 | 4 | 5:
                shares = {id_: Assignment(b"%d" % caller.generation) for id_, _ in members}
                self.send(group.sync, caller, shares, generation=caller.generation)
            case 6:
                with suppress(GroupError):
                    pick([group.leave, group.heartbeat])(caller, self.now_s)
            case 7 if self.waiting:
                group.abandon(self.waiting.pop(0), self.now_s)
            case _:
                self.wait(pick([1, 5]))

    def wait(self, seconds):
        for _ in range(seconds):
            self.now_s += 1
            self.group.expire(self.now_s)


@pytest.mark.long
def test_every_request_gets_one_response_and_an_abandoned_group_empties():
    assigned = 0
    for run in map(Run, range(100)):
        for _ in range(200):
            run.step()
            members = run.group.members()
            assert run.group.topics == Counter(topic for one in members for topic in one.topics)
            assert (run.group.state is State.EMPTY) == (not members)
            instances = [one.instance_id for one in members if one.instance_id]
            assert len(instances) == len(set(instances))
        run.wait(60)
        assert run.group.is_unused
        assert not run.waiting
        assigned += run.assigned
    assert assigned > 500
