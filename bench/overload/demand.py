"""Calls that begin at a given rate, whether or not earlier ones have ended."""

import asyncio
import time
from collections import deque
from math import inf
from typing import Final

from bench.overload.senders import TIMEOUT_S, Call, Send

_CALLERS: Final = 32
_TICK_S: Final = 0.002


class Demand:
    """Makes calls, and counts those that succeed within their timeout."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._calls = deque[Call]()
        self._is_closed_loop = False
        self._served = 0
        #: The number of failed calls that began after `judged_from_s`.
        self.failed = 0
        self.judged_from_s = inf

    async def capacity(self, seconds: float) -> float:
        """Return the calls served each second, if some callers each wait for their answer."""
        self._is_closed_loop = True
        for _ in range(_CALLERS):
            self._start()
        while self._served < _CALLERS:
            await self._tick()
        await self.offer(0, seconds / 4)
        _, served = await self.offer(0, seconds)
        self._is_closed_loop = False
        return served

    async def offer(self, rate: float, seconds: float) -> tuple[float, float]:
        """Return the calls that began, and those that were served, each second."""
        began_s = time.monotonic()
        started = self._served = 0
        while (passed_s := time.monotonic() - began_s) < seconds:
            # If this process falls behind, it still reads its responses.
            for _ in range(min(int(passed_s * rate) - started, 1 + int(rate / 20))):
                started += 1
                self._start()
            await self._tick()
        return started / passed_s, self._served / passed_s

    async def finish(self) -> None:
        """Wait until every call has ended."""
        while self._calls:
            await self._tick()

    def _start(self) -> None:
        self._calls.append(call := Call(time.monotonic(), self._ended))
        self._send(call)

    def _ended(self, call: Call) -> None:
        if call.is_ok:
            self._served += 1
        elif call.began_s >= self.judged_from_s:
            self.failed += 1
        if self._is_closed_loop:
            self._start()

    async def _tick(self) -> None:
        await asyncio.sleep(_TICK_S)
        calls = self._calls
        expired_s = time.monotonic() - TIMEOUT_S
        while calls and (calls[0].is_ok is not None or calls[0].began_s < expired_s):
            call = calls.popleft()
            if call.give_up is not None:
                call.give_up()
            call.end(is_ok=False)
