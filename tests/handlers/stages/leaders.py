"""Notes who leads what in a simulated cluster. It starts no task, so it changes no seed's run."""

from collections import defaultdict

import trio

from tests.handlers.history import CONTROLLER, LOOK_S, Term


class LeaderWatch(trio.abc.Instrument):
    """Reads the newest metadata of any node, whenever `LOOK_S` have passed."""

    def __init__(self, stage):
        #: As `History.terms`.
        self.terms = defaultdict(list)
        self._stage = stage
        self._next_s = 0.0
        self._version = -1

    def begin_again(self):
        """Forget the metadata's version, which a restore takes back."""
        self._version = -1

    def before_io_wait(self, _timeout):
        if (now_s := trio.current_time()) < self._next_s:
            return
        self._next_s = now_s + LOOK_S
        nodes = [one.node for machine in self._stage.every_machine for one in machine.nodes]
        known = [node.mode.metadata for node in nodes if node and node.mode]
        newest = max(known, key=lambda one: one.view.version, default=None)
        if newest is None or newest.view.version < self._version:
            return
        self._note(CONTROLLER, newest.leader or "", 0)
        if newest.view.version > self._version:
            self._version = newest.view.version
            for topic in newest.view.topics.values():
                for partition, leader in enumerate(topic.leaders):
                    self._note((topic.name, partition), leader, topic.epochs[partition])

    def _note(self, role, node, epoch):
        terms = self.terms[role]
        if not terms or (terms[-1].node, terms[-1].epoch) != (node, epoch):
            terms.append(Term(trio.current_time(), node, self._stage.number_of(node), epoch))
