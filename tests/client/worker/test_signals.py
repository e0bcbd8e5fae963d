"""`on_signals`, in blocks that overlap."""

import signal

from chronosdb.client import on_signals


def test_a_listener_hears_only_its_own_signals():
    heard = []
    with (
        on_signals([signal.SIGUSR1], lambda: heard.append(1), replace=True),
        on_signals([signal.SIGUSR2], lambda: heard.append(2), replace=True),
    ):
        signal.raise_signal(signal.SIGUSR1)
    assert heard == [1]


def test_a_handler_is_restored_when_the_last_block_for_its_signal_ends():
    first = signal.getsignal(signal.SIGUSR1)
    second = signal.getsignal(signal.SIGUSR2)
    with on_signals([signal.SIGUSR1], print, replace=True):
        with on_signals([signal.SIGUSR1, signal.SIGUSR2], print, replace=True):
            pass
        assert signal.getsignal(signal.SIGUSR1) is not first
        assert signal.getsignal(signal.SIGUSR2) is second
    assert signal.getsignal(signal.SIGUSR1) is first
