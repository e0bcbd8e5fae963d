"""A virtual clock in which the work of tasks takes time, whatever the version of the product."""

import sys

import trio

from tests.simulation.leaping_clock import LeapingClock

#: About a twentieth of a core's speed, so that little demand is too much.
CALL_S = 10e-6
#: What trio's own loop spends on a step of a task, in calls.
_STEP_CALLS = 10
#: Other modules have caches that outlive a run, so their calls would differ between runs.
_COUNTED = ("chronosdb.", "trio.")


class Processor(trio.abc.Clock, trio.abc.Instrument):
    """While `is_on`, each Python call in a task takes `CALL_S`. Callbacks take no time."""

    def __init__(self):
        self.is_on = False
        self.busy_s = 0.0
        #: The errors of callbacks. Trio would only log those that an instrument raises.
        self.errors = []
        self._clock = LeapingClock()
        self._calls = 0
        self._tracer = sys.gettrace()

    def start_clock(self):
        pass

    def current_time(self):
        return self._clock.current_time() + self._calls * CALL_S

    def deadline_to_sleep_time(self, deadline):
        try:
            return self._clock.deadline_to_sleep_time(deadline)
        except Exception as error:  # noqa: BLE001 - the run raises it
            self.errors.append(error)
            return 0

    def call_at(self, time_s, function):
        """Call `function` at that time, even if a task is at work then."""
        self._clock.call_at(time_s, function)

    def before_task_step(self, _task):
        if self.is_on:
            self._calls = _STEP_CALLS
            sys.settrace(self._count)

    def after_task_step(self, _task):
        if self._calls:
            sys.settrace(self._tracer)
            until_s = self.current_time()
            self.busy_s += self._calls * CALL_S
            self._calls = 0
            while self._clock.current_time() < until_s:
                self.deadline_to_sleep_time(until_s)

    def _count(self, frame, _event, _argument):
        self._calls += frame.f_globals.get("__name__", "").startswith(_COUNTED)
