"""Selecting and changing a topic's dead letters, as the client and the HTTP API do it.

A dead-letter topic is never split, so its partition count needs no second look.
"""

import hashlib
from array import array
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import pairwise
from typing import Final, TypeAlias

from chronosdb.common.bulk import Send, Walk
from chronosdb.wire import Row
from chronosdb.wire import messages as m
from chronosdb.wire.batch import NOW, RELATIVE
from chronosdb.wire.errors import AuthError, Conflict, NotFound
from chronosdb.wire.letters import (
    ORIGINAL_ID,
    REDRIVE_PREFIX,
    SUFFIX,
    Letter,
    Selection,
    dead_letter_topic,
    with_original_id,
)
from chronosdb.wire.limits import MAX_TIME_MS
from chronosdb.wire.messages.dead_letters import MAX_RETRY_IDS, LetterRange

#: The letters on a page. One request can retry them all.
PAGE_LETTERS: Final = MAX_RETRY_IDS
#: Pages are joined, so that they share their commits, until they have these letters, bytes, or runs
#: of positions. A node marks the runs in one step.
JOINED_LETTERS: Final = 1000
_JOINED_BYTES: Final = 1024 * 1024
_JOINED_RUNS: Final = 64

#: Changes some letters of a partition, and returns how many it has changed.
Change: TypeAlias = Callable[[int, list[Letter]], Awaitable[int]]


async def letter_partitions(count: Callable[[str], Awaitable[int]], topic: str) -> range:
    """Return the partitions of a dead-letter topic, which exists only after its first letter.

    `count` returns the partition count of any topic.

    Raises:
        NotFound: the original topic is missing too, and the user may know that.
    """
    with suppress(NotFound):
        return range(await count(dead_letter_topic(topic)))
    with suppress(AuthError):
        await count(topic.removesuffix(SUFFIX))
    return range(0)


def retry_selection(partition: int, page: Sequence[Letter]) -> tuple[list[str], list[LetterRange]]:
    """Return the `ids` and `remaining` of a `RetryDeadLetters` for just the letters of one page."""
    return [one.id for one in page], [(partition, page[0].position, page[-1].position + 1)]


async def read_letters(
    send: Send, topic: str, wanted: Selection, partition: int, position: int, *, joined: bool
) -> tuple[list[Letter], int | None]:
    """Return the selected letters of a page, or of `joined` pages, and the next position if any."""
    letters: list[Letter] = []
    nbytes = 0
    name = dead_letter_topic(topic)
    while True:
        page = await send(m.ListDeadLetters(0, name, partition, position, PAGE_LETTERS))
        letters += wanted.of(page)
        nbytes += len(page.batch)
        gaps = sum(one.position + 1 < other.position for one, other in pairwise(letters))
        is_full = len(letters) >= JOINED_LETTERS or nbytes >= _JOINED_BYTES or gaps >= _JOINED_RUNS
        if page.next is None or is_full or not (joined and letters):
            return letters, page.next
        position = page.next


async def change_letters(
    send: Send, walk: Walk, topic: str, wanted: Selection, change: Change, *, joined: bool = False
) -> tuple[int, str | None]:
    """Pass the selected letters to `change`, page by page.

    Return the number changed, and the cursor at which `walk` stopped early, if it did.
    """
    read = partial(read_letters, send, topic, wanted, joined=joined)
    counts = []

    async def step(partition: int, position: int | None) -> int | None:
        page, following = await read(partition, position or 0)
        counts.append(await change(partition, page) if page else 0)
        return following

    cursor = await walk(step)
    return sum(counts), cursor


async def resolve_letters(
    send: Send,
    topic: str,
    partition: int,
    letters: Sequence[Letter],
    *,
    publish: Callable[[list[Row]], Awaitable[None]] | None = None,
) -> int:
    """Purge letters, or with `publish` redrive them. Count those that no other call has handled.

    Below feature level 10, the node neither publishes nor counts, so that is done here.
    """
    runs = array("q")
    for letter in letters:
        if runs and runs[-1] == letter.position:
            runs[-1] += 1
        else:
            runs.extend((letter.position, letter.position + 1))
    outcome = "purged" if publish is None else "redriven"
    fields = 0, dead_letter_topic(topic), partition, memoryview(runs.tobytes()), outcome
    try:
        return int((await send(m.ResolveDeadLetters(*fields))).count)
    except Conflict as error:
        if "feature_level" not in error.details:
            raise
    if publish is not None and letters:
        await publish([redriven(topic, partition, one) for one in letters])
    await send(m.SettleDeadLetters(*fields))
    return len(letters)


def redriven_id(topic: str, partition: int, letter: Letter) -> bytes:
    """Return the id under which a letter is redriven, until the redrive group is reset."""
    place = dead_letter_topic(topic), partition, letter.offset
    origin = (*place, letter.failed_ms, letter.since_ms, letter.batch.message_id(letter.row))
    # A stored redrive may lack this header. Hash its name too, or the same id with different content
    # would be a conflict.
    whole = (*origin, ORIGINAL_ID)
    digest = hashlib.blake2b(repr(whole).encode(), digest_size=16)
    return (REDRIVE_PREFIX + digest.hexdigest()).encode()


def redriven(topic: str, partition: int, letter: Letter) -> Row:
    """Return the event that redrives a letter of a dead-letter partition."""
    due_ms = NOW
    failure = letter.failure
    # An event that a transaction failed to publish has no offset, and may not be due yet.
    if failure and failure.offset < 0 and letter.failed_ms < failure.schedule_ts <= MAX_TIME_MS:
        due_ms = failure.schedule_ts
    meta = with_original_id(letter.meta, letter.original_id)
    body = letter.batch.key(letter.row) or b"", meta, letter.batch.payload(letter.row)
    return Row(redriven_id(topic, partition, letter), due_ms, *body, RELATIVE)
