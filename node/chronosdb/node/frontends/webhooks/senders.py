"""Runs a sender for each webhook that is assigned to this node."""

import logging
import math
import ssl
from typing import Final

import trio

from chronosdb.node.api.service import Service
from chronosdb.node.api.webhooks.targets import Key, Target
from chronosdb.node.frontends.webhooks.capacity import CALLS_MAX, CallMemory, concurrency_max
from chronosdb.node.frontends.webhooks.dialer import Dialer
from chronosdb.node.frontends.webhooks.request import Headers
from chronosdb.node.frontends.webhooks.sender import WebhookSender
from chronosdb.node.monitoring.metric import Metric
from chronosdb.node.runtime.environment import Environment
from chronosdb.raft import RaftError
from chronosdb.wire import messages as m

logger = logging.getLogger(__name__)

_RESTART_S: Final = 1.0
#: The time that the calls of a deleted or blocked webhook have to finish.
_CALL_GRACE_S: Final = 2.0


class Senders:
    """Starts, updates and stops senders as the metadata changes."""

    def __init__(
        self,
        service: Service,
        env: Environment,
        tls: ssl.SSLContext | None,
        proxy_headers: Headers,
        *,
        may_check: bool,
    ) -> None:
        self._service = service
        self._targets = service.webhook_targets
        self._targets.sender_status = self._status
        self._dialer = Dialer(
            env.network, self._targets.destinations, tls, proxy_headers, may_check
        )
        self._env = env
        self._memory = CallMemory()
        self._concurrency_max = CALLS_MAX
        #: The senders that have not been told to stop.
        self._senders: dict[Key, WebhookSender] = {}
        #: All senders, with those that only finish their calls, as an ordered set.
        self._running: dict[WebhookSender, None] = {}
        self._following = trio.CancelScope()
        self._ended = trio.Event()

    async def run(self) -> None:
        """Send webhooks until stopped."""
        async with trio.open_nursery() as nursery:
            with self._following:
                await self._targets.follow(lambda targets: self._apply(targets, nursery))
            self._apply({}, nursery)
        self._ended.set()

    async def stop(self, grace_s: float) -> None:
        """Stop all senders, and wait until they have settled their calls, which get `grace_s`."""
        self._senders.clear()
        for sender in self._running:
            sender.stop(grace_s)
        self._following.cancel()
        await self._ended.wait()

    def metrics(self) -> list[Metric]:
        """Return the metrics of the webhooks that this node sends."""
        senders = self._senders.items()
        labels = ["topic", "group"]
        calls = [((*key, why), n) for key, sender in senders for why, n in sender.calls.items()]
        in_flight = [(key, sender.in_flight) for key, sender in senders]
        text = "Finished webhook calls: delivered, rejected, or with the endpoint unavailable."
        return [
            Metric("webhook_calls", text, [*labels, "outcome"], calls, counts=True),
            Metric("webhook_calls_in_flight", "Webhook calls in progress.", labels, in_flight),
        ]

    def _status(self, key: Key) -> m.WebhookStatus | None:
        sender = self._senders.get(key)
        return None if sender is None else sender.status()

    def _apply(self, targets: dict[Key, Target], nursery: trio.Nursery) -> None:
        for key in [key for key in self._senders if key not in targets]:
            # Calls keep their leases while another node takes over, so none is made twice.
            self._senders.pop(key).stop(math.inf if self._targets.goes_on(key) else _CALL_GRACE_S)
        self._memory.senders = len(targets)
        cap = concurrency_max([target.concurrency for target in targets.values()])
        if cap < self._concurrency_max:
            logger.warning(
                "this node's webhooks may make %d calls at once in all, so each is limited to %d",
                CALLS_MAX,
                cap,
            )
        self._concurrency_max = cap
        for key, wanted in targets.items():
            target = wanted if wanted.concurrency <= cap else wanted._replace(concurrency=cap)
            if key not in self._senders:
                nursery.start_soon(self._run_sender, key, self._add(key, target))
            elif target != self._senders[key].target:
                self._senders[key].update(target)

    def _add(self, key: Key, target: Target) -> WebhookSender:
        sender = WebhookSender(target, self._service, self._dialer, self._memory, self._env)
        self._senders[key] = sender
        self._running[sender] = None
        return sender

    async def _run_sender(self, key: Key, sender: WebhookSender) -> None:
        while True:
            try:
                await sender.run()
            except* OSError, RaftError:
                raise  # A failed disk stops the node.
            except* Exception:
                # As in the other front ends, a bug that one event hits must not stop the node.
                logger.exception("unexpected error in the sender of webhook %s/%s", *key)
                await trio.sleep(_RESTART_S)
            del self._running[sender]
            if self._senders.get(key) is not sender:
                return
            sender = self._add(key, sender.target)
