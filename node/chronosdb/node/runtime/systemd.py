"""Readiness notifications and watchdog heartbeats for systemd, as specified in sd_notify(3)."""

import logging
import os
from collections.abc import MutableMapping

import trio

from chronosdb.node.runtime.network.streams import send_local_datagram

logger = logging.getLogger(__name__)


class Notifier:
    """Reports the service's state to systemd. Does nothing if systemd did not start the process."""

    def __init__(self, environ: MutableMapping[str, str]) -> None:
        """Read systemd's variables and remove them, so that worker processes do not inherit them."""
        path = environ.pop("NOTIFY_SOCKET", "")
        self._path = "\0" + path[1:] if path.startswith("@") else path
        timeout_us = environ.pop("WATCHDOG_USEC", "")
        pid = environ.pop("WATCHDOG_PID", "")
        watched = timeout_us.isdecimal() and pid in ("", str(os.getpid()))
        self._heartbeat_s = int(timeout_us) / 1e6 / 2 if watched else 0

    def send(self, state: str) -> None:
        """Send a state such as "READY=1". A failure is only logged."""
        if self._path:
            try:
                send_local_datagram(self._path, state.encode())
            except OSError as error:
                logger.warning("cannot send %s to systemd: %s", state, error)

    async def run_watchdog(self) -> None:
        """Send heartbeats until cancelled, if the unit sets `WatchdogSec`."""
        while self._heartbeat_s:
            self.send("WATCHDOG=1")
            await trio.sleep(self._heartbeat_s)
