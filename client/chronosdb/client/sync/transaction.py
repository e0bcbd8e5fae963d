"""The blocking version of a transaction block."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial

from chronosdb.client.sync.bridge import Bridge
from chronosdb.client.transaction import Transaction, TransactionBlock
from chronosdb.wire.errors import ConnectionLost


@contextmanager
def blocking_transaction(bridge: Bridge, block: TransactionBlock) -> Iterator[Transaction]:
    """Collect effects in the calling thread, and commit or abort them on the event loop."""
    try:
        yield block.begin()
    except BaseException as error:
        with suppress(ConnectionLost):  # The client was closed or forked.
            bridge.call(partial(block.__aexit__, type(error), error, error.__traceback__))
        raise
    bridge.call(partial(block.__aexit__, None, None, None))
