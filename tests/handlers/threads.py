"""Lets real threads take turns with the event loop, so that a program keeps its history.

The loop stands still while such a thread runs. The thread's turn ends when it has reported its result,
or waits for a call on the loop. That call's end gives it its next turn.
"""

import threading
from contextlib import contextmanager
from functools import partial
from unittest.mock import patch

import trio

from chronosdb.client import sync
from chronosdb.client.runtime.threads import Promise
from chronosdb.client.sync.bridge import Bridge

#: A thread that does not reach its next stop within this many real seconds has hung.
THREAD_S = 60
_stopped = threading.Event()
_own = threading.local()


def give_turn(stage, wake):
    """Wake a thread, and wait until its turn is over."""
    _stopped.clear()
    wake()
    assert _stopped.wait(THREAD_S)
    stage.notice_threads()


def call_in_turns(stage):
    """Let the calling thread make blocking calls of a client from now on."""
    _own.stage = stage


async def run_in_turns(stage, db, function):
    """Call a function in a new thread, with a blocking client for `db`."""
    outcome = Promise()
    returned = trio.Event()

    def run(client):
        call_in_turns(stage)
        try:
            outcome.resolve(function(client))
        except Exception as error:  # noqa: BLE001 - raised on the event loop
            outcome.fail(error)
        client._bridge.soon(returned.set)

    async with sync.for_threads(db) as client:
        give_turn(stage, threading.Thread(target=run, args=[client], daemon=True).start)
        await returned.wait()
    return outcome.wait()


@contextmanager
def watching_threads():
    """Let the event loop see when a thread's turn is over."""
    schedule = Bridge.soon
    block = Promise.wait
    end = Promise._wake
    awaited = {}

    def soon(bridge, callback):
        schedule(bridge, callback)
        _stopped.set()

    def wait(promise):
        if not promise.done and (stage := getattr(_own, "stage", None)):
            awaited[promise] = stage
            _stopped.set()
        return block(promise)

    def wake(promise):
        if stage := awaited.pop(promise, None):
            give_turn(stage, partial(end, promise))
        else:
            end(promise)

    with patch.object(Bridge, "soon", soon), patch.multiple(Promise, wait=wait, _wake=wake):
        yield
