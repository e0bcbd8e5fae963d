"""An agenda that runs without a commit loop."""

from functools import partial

from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.scheduling.agenda import Agenda


class DrivenAgenda:
    def __init__(self, clock):
        self._clock = clock
        wake = Signal()
        self.agenda = Agenda(clock, wake)
        self.run = partial(clock.drive, self.turn, wake)

    def turn(self):
        self.agenda.run_turn(self._clock.now_ms())
        return self.agenda.due_ms
