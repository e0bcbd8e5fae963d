"""The kombu transport: a connection's channels, and the wait for their messages."""

import math
import os
from importlib.metadata import PackageNotFoundError, version
from itertools import count
from typing import Any, Final
from urllib.parse import quote

from kombu.transport import base

from chronosdb.client import ConnectionLost, NotLeader, Overloaded, Timeout
from chronosdb.contrib.celery.broker import Broker, shared_broker
from chronosdb.contrib.celery.channel import EXCHANGE_TYPES, Channel
from chronosdb.contrib.celery.continuation import watch_sends
from chronosdb.contrib.celery.diversion import is_offline
from chronosdb.contrib.celery.internals import check_workers, wake_for_threads
from chronosdb.contrib.celery.priorities import STEPS, check_steps
from chronosdb.contrib.celery.runtime import Waker, now_s
from chronosdb.contrib.celery.settings import join_urls, read_settings
from chronosdb.contrib.queue_layout import Layouts

#: How long deliveries may keep the worker's event loop from its acks, timers and results.
_TURN_S: Final = 0.005
#: Celery's default `task_publish_retry_policy`.
_DEFAULT_POLICY: Final = {
    "max_retries": 3,
    "interval_start": 0,
    "interval_step": 0.2,
    "interval_max": 1,
}


class Transport(base.Transport):
    """The transport of `chronos://` URLs. All those of a process share one client."""

    can_parse_url = True
    driver_type = "chronos"
    driver_name = "chronosdb"
    implements = base.Transport.implements.extend(asynchronous=True, exchange_type=EXCHANGE_TYPES)
    connection_errors = (
        *base.Transport.connection_errors,
        ConnectionLost,
        NotLeader,
        Overloaded,
        Timeout,
    )
    recoverable_connection_errors = connection_errors

    def __init__(self, client: Any, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        watch_sends()  # In case Celery was imported after this module.
        # Celery hides `password` but shows `hostname`, and the client itself tries each node.
        client.hostname, token = join_urls([client.hostname or "", *client.alt])
        client.password = token or client.password
        client.alt = []
        client.cycle = None
        self._options = options = client.transport_options
        self._token = client.password
        self._settings = read_settings(
            client.hostname,
            self._token,
            client.ssl,
            options.get("global_keyprefix") or "",
            replace_other_tasks=bool(options.get("replace_other_tasks")),
            layouts=Layouts.read(options),
        )
        self._steps = check_steps(options.get("priority_steps", STEPS))
        self.creates_priorities = bool(options.get("create_priorities", True))
        self.channels: list[Channel] = []
        self._channel_ids = count(1)
        self._process = os.getpid()
        #: Created for the first consumer, so that a producer needs no descriptors.
        self._waker: Waker | None = None
        self._loop: Any = None

    @property
    def has_event_loop(self) -> bool:
        """Whether a worker's event loop receives the messages."""
        return self._loop is not None

    def driver_version(self) -> str:
        """Return the version of the installed client."""
        try:
            return version("chronosdb-client")
        except PackageNotFoundError:
            return version("chronosdb")

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        """Return the broker URL, with its token hidden unless `include_password` is set."""
        url, _ = join_urls([uri])
        if not self._token:
            return url
        token = quote(self._token, safe="") if include_password else mask
        return url.replace("://", f"://:{token}@", 1)

    def establish_connection(self) -> Transport:
        """Check that a node answers."""
        if not is_offline():
            self.broker().check(is_patient=_asks_for_patience(self._options))
        return self

    def close_connection(self, connection: object) -> None:  # noqa: ARG002 - it is `self`
        """Close the channels. The shared client stays open."""
        try:
            for channel in list(self.channels):
                channel.close()
            if (notices := self.broker().notices) is not None and not is_offline():
                notices.flush()
        finally:
            # A forked child shares the event loop's poller with its parent.
            if self._waker is not None and self._process == os.getpid():
                self.unregister_from_event_loop(self, self._loop)
                self._waker.close()
                self._waker = None

    def create_channel(self, connection: object) -> Channel:  # noqa: ARG002 - it is `self`
        """Open a channel."""
        channel = Channel(self, next(self._channel_ids))
        self.channels.append(channel)
        return channel

    def close_channel(self, connection: Any) -> None:
        """Forget a channel that is closing."""
        self.channels = [channel for channel in self.channels if channel is not connection]

    def open_waker(self) -> Waker:
        """Return the descriptor that says when `drain_events` may find a message."""
        if self._process != os.getpid():  # A parent's descriptors and event loop are its own.
            self._process = os.getpid()
            self._waker = None
            self._loop = None
        self._waker = self._waker or Waker()
        return self._waker

    def wake(self) -> None:
        """Make the connection look for messages. Safe in any thread."""
        if (waker := self._waker) is not None and self._process == os.getpid():
            waker.wake()

    def drain_events(self, connection: object, timeout: float | None = None, **_: Any) -> None:  # noqa: ARG002
        """Pass one message to its consumer, or raise TimeoutError after `timeout` seconds."""
        waker = self.open_waker()
        deadline_s = math.inf if timeout is None else now_s() + timeout
        try:
            while not self._deliver():
                if (left_s := deadline_s - now_s()) <= 0:
                    raise TimeoutError
                waker.wait(None if timeout is None else left_s)
        finally:
            if self.has_event_loop:
                # This call may have consumed a wakeup that was meant for the event loop.
                self.wake()

    def register_with_event_loop(self, connection: object, loop: Any) -> None:  # noqa: ARG002
        """Have a worker's event loop deliver the messages."""
        self._loop = loop
        loop.add_reader(self.open_waker().fileno(), self._on_readable)
        wake_for_threads(loop, self.wake)

    def unregister_from_event_loop(self, connection: object, loop: Any) -> None:  # noqa: ARG002
        """Undo `register_with_event_loop`."""
        self._loop = None
        if loop is not None and self._waker is not None and self._waker.fileno() in loop.readers:
            loop.remove(self._waker.fileno())

    def _on_readable(self) -> None:
        """Deliver messages for one turn of the event loop, and ask for another if needed."""
        self.open_waker().wait(0)
        until_s = now_s() + _TURN_S
        while self._deliver():
            if now_s() > until_s:
                self.wake()
                return

    def _deliver(self) -> bool:
        """Deliver one message from the first channel that has any. Return False if none has."""
        for channel in list(self.channels):
            if channel.deliver():
                if channel in self.channels:  # The channels take turns.
                    self.channels = [*(one for one in self.channels if one is not channel), channel]
                return True
        return False

    def broker(self) -> Broker:
        """Return the `Broker` that this process's connections with these settings share."""
        return shared_broker(self._settings, self._steps)


def _asks_for_patience(options: dict[str, Any]) -> bool:
    """Tell whether the application asks for more or longer retries than Celery's default.

    If so, `Broker.check` tries a node even just after an outage. kombu copies a send's retry policy
    into `options`.
    """
    return any(
        options[name] is None or options[name] > default
        for name, default in _DEFAULT_POLICY.items()
        if name in options
    )


# kombu imports this module when Celery makes its first connection object, before it sends or works.
watch_sends()
check_workers()
