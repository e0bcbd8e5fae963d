"""A recorded workload of erasure, compaction and a webhook, for simulations and real processes.

It has topics of its own. Both features rewrite logs, each replica in its own time, so these logs are
not dumped: `checker/keys.py` judges what clients saw, and what the disks hold in the end.
"""

import re
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import count
from random import Random
from typing import Any, Final

import trio

from chronosdb.client import ChronosError, Client
from tests.proof.history import Recorder
from tests.support.webhooks import Call, Receiver

PEOPLE: Final = "people"
BALANCES: Final = "balances"

_TOMBSTONE_MS: Final = 5000
_FOREVER_MS: Final = 3650 * 86_400_000
#: Only the odd accounts are ever deleted.
_ACCOUNTS: Final = 6
#: Balances are padded so that the log soon reaches the size at which it is compacted.
_BALANCE_BYTES: Final = 100_000
_RETRY_S: Final = 0.2
_PERSONAL: Final = re.compile(rb"<personal (user-\d+)>")


class Keys:
    """The workload's state. Each step repeats its calls until they have an answer.

    A step that is interrupted leaves its user behind, about whom nothing more is required.
    """

    def __init__(self, recorder: Recorder, random: Random, segment_bytes: int) -> None:
        self._saw = recorder.saw
        self._now_ms = recorder.wall_ms
        self._random = random
        self._users = count()
        self._values = count()
        self._padding = bytes(min(_BALANCE_BYTES, segment_bytes // 4))
        self._has_webhook = False
        #: The key of each event that the webhook has to deliver.
        self._unposted: dict[str, str] = {}
        #: Whether the endpoint fails some calls.
        self.is_flaky = True
        self.receiver = Receiver(recorder.wall_ms)
        self.receiver.respond = self._respond

    async def create(self, db: Client, url: str | None, **settings: Any) -> None:
        """Create the topics with some replication `settings`, and a webhook if there is a `url`."""
        await db.create_topic(PEOPLE, 2, **settings, max_attempts=3, dedup_window_ms=_FOREVER_MS)
        compacted = {"cleanup": "compact", "dedup_window_ms": 1000, "tombstone_ms": _TOMBSTONE_MS}
        await db.create_topic(BALANCES, **settings, **compacted)
        self._has_webhook = url is not None
        if url is not None:
            options = {"timeout": 2, "backoff": 0.1, "backoff_max": 0.5, "max_attempts": 1000}
            await db.webhooks.create(PEOPLE, "hook", url, mode="keyed", **options)

    async def serve_user(self, db: Client) -> None:
        """Publish a new user's events, and erase every second user a moment later."""
        random = self._random
        user = next(self._users)
        key = f"user-{user}"
        is_leaving = user % 2
        payload = f"<personal {key}>"
        for n in range(random.randint(1, 3)):
            name = f"{key}.{n}"
            due_ms = self._now_ms() + random.choice((0, 0, 300))
            fields = {"message_id": name, "key": key, "meta": {"about": payload}, "at": due_ms}
            await _answer(partial(db.publish, PEOPLE, payload, **fields))
            self._saw("person", {"key": key, "id": name, "hooked": self._has_webhook})
            self._unposted[name] = key
        if is_leaving:
            await trio.sleep(random.uniform(0, 0.5))
            self._saw("erasing", {"key": key})
            self._unposted = {name: own for name, own in self._unposted.items() if own != key}
            await _answer(partial(db.erase, PEOPLE, key=key))
            self._saw("erased", {"key": key})
            await self._read_people(db, key)

    async def fail_events(self, db: Client) -> None:
        """Consume until an error, and fail most events with a text that quotes them."""
        async with db.consume(PEOPLE, group="mail", mode="fair", credits=4) as events:
            async for event in events:
                await trio.sleep(self._random.uniform(0, 0.1))
                if self._random.random() < 0.3:
                    await event.ack()
                else:
                    await event.nack(0.05, error=LookupError(event.payload.decode()))

    async def change_balance(self, db: Client) -> None:
        """Set or delete an account's balance, and now and then load all of them."""
        account = self._random.randrange(_ACCOUNTS)
        name = f"v{next(self._values)}"
        is_deleted = account % 2 and self._random.random() < 0.3
        payload = b"" if is_deleted else self._padding
        seen = {"key": str(account), "id": name, "deleted": bool(is_deleted)}
        self._saw("setting", seen)
        done = await _answer(
            partial(db.publish, BALANCES, payload, message_id=name, key=seen["key"])
        )
        self._saw("set", seen | {"offset": done.offset})
        if self._random.random() < 0.05:
            await self._load_balances(db)

    async def finish(self, db: Client) -> None:
        """Wait for the webhook and the erasures, and read everything once more."""
        self.is_flaky = False
        while self._has_webhook and self._unposted.keys() - {*self.receiver.accepted}:  # noqa: ASYNC110
            await trio.sleep(_RETRY_S)
        await self._load_balances(db)
        await self._read_people(db, None)
        while not (await _answer(partial(db.erasure_status, PEOPLE))).done:  # noqa: ASYNC110
            await trio.sleep(_RETRY_S)

    def search(self, files: Iterable[tuple[str, bytes]]) -> None:
        """Record whose personal data the files hold, after `finish`. Quarantined logs are exempt."""
        found = {
            key.decode(): path
            for path, data in files
            if ".aside-" not in path
            for key in _PERSONAL.findall(data)
        }
        self._saw("searched", {"key": list(found), "path": list(found.values())})

    async def _read_people(self, db: Client, key: str | None) -> None:
        async def read() -> list[str]:
            ids = [one.message_id async for one in db.replay(PEOPLE, key=key)]
            letters = [one async for one in db.dlq.list(PEOPLE)]
            return ids + [one.message_id for one in letters if key and one.key == key.encode()]

        self._saw("people", {"key": key, "id": await _answer(read)})

    async def _load_balances(self, db: Client) -> None:
        async def load() -> None:
            self._saw("loading", {"tombstone_ms": _TOMBSTONE_MS})
            events = [
                (one.key, one.message_id, one.offset)
                async for one in db.replay(BALANCES, by="fired")
            ]
            table = {key.decode(): [name, offset] for key, name, offset in events}
            self._saw("loaded", {"table": table, "events": len(events)})

        await _answer(load)

    def _respond(self, call: Call) -> int:
        status = 500 if self.is_flaky and self._random.random() < 0.1 else 204
        self._saw("posted", {"id": call.id, "body": call.body.decode(), "status": status})
        return status


async def _answer(call: Callable[[], Awaitable[Any]]) -> Any:
    while True:
        with suppress(ChronosError):
            return await call()
        await trio.sleep(_RETRY_S)
