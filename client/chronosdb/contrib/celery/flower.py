"""Queue lengths for Flower's page "Broker". Call `add_chronosdb` in `flowerconfig.py`.

Flower knows only RabbitMQ and Redis, and has no way to register another broker.
"""

import asyncio
from collections.abc import Iterable, Mapping
from typing import Any

from kombu import Connection
from kombu.exceptions import ChannelError


class _Broker:
    """What Flower expects of a broker."""

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        self._url = url
        self._ssl = options.get("broker_use_ssl") or False
        self._transport_options = options.get("broker_options") or {}

    async def queues(self, names: Iterable[str]) -> list[dict[str, object]]:
        """Return the number of waiting tasks in each of some queues."""
        return await asyncio.to_thread(self._count, list(names))

    def _count(self, names: list[str]) -> list[dict[str, object]]:
        found: list[dict[str, object]] = []
        with Connection(self._url, ssl=self._ssl, transport_options=self._transport_options) as own:
            channel: Any = own.channel()
            for name in names:
                try:
                    count = channel.queue_declare(name, passive=True).message_count
                except ChannelError:  # Nobody has used the queue yet.
                    count = 0
                found.append({"name": name, "messages": count, "messages_ready": count})
        return found


def add_chronosdb(factory: Any) -> None:
    """Have `flower.utils.broker.Broker`, which is passed as `factory`, accept a `chronos://` URL."""
    for_others = factory.__new__

    def create(cls: type, broker_url: str, *arguments: Any, **options: Any) -> Any:
        if broker_url.startswith("chronos://"):
            return _Broker(broker_url, options)
        return for_others(cls, broker_url, *arguments, **options)

    factory.__new__ = staticmethod(create)
