"""Runs a node's callbacks without a current task in virtual time too, as its driver does.

A callback that takes a `trio.Lock` or enters a cancel scope then fails here as in a real process.
"""

import trio

from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.node.runtime.network.streams import Stream

_drive = Clock.drive
_receive_while = Stream.receive_while


def hide_tasks_from_callbacks():
    """Apply that to the turns and receivers of all nodes in this process."""
    Clock.drive = lambda self, turn, wake: _drive(self, _without_task(turn), wake)
    Stream.receive_while = lambda self, receiver, *defer: _receive_while(
        self, _without_task(receiver), *defer
    )


def _without_task(callback):
    context = trio._core._run.GLOBAL_RUN_CONTEXT

    def call(*args):
        if not trio.lowlevel.in_trio_task():
            return callback(*args)
        task = context.task
        del context.task
        try:
            return callback(*args)
        finally:
            context.task = task

    return call
