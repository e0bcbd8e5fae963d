"""The parts of the calls that `tests/public/table.py` has for this harness."""

from functools import partial as p
from itertools import islice

from tests.costs.operations.sites import LATER, G, T

REUSES = {
    "replace": {"replace": True},
    "max_wait": {"replace": True, "max_wait": 60},
    "if_pending": {"if_pending": "keep"},
    "replace until started": {"replace": True, "until": "started"},
    "keep until started": {"if_pending": "keep", "until": "started"},
}
TOPIC = f"/topics/{T}"
GROUP = f"{TOPIC}/groups/{G}"


def first_ten(listing, *args, **options):
    """Return a call that reads the first ten items of a blocking client's listing.

    It uses the async method underneath. The blocking one reads ahead in the client's thread, so the
    number of its requests would depend on how soon the caller stops it.
    """
    owner = listing.__self__

    async def read():
        items = listing.__wrapped__(owner._wrapped, *args, **options)
        for _ in range(10):
            await anext(items, None)
        if hasattr(items, "aclose"):
            await items.aclose()

    return p(owner._bridge.call, read)


def with_key(ids, key=None):
    return [(name, key) for name in ids]


def publish_again(options, s):
    return p(s.db.publish, T, b"", message_id=s.fired()[0], after=LATER, **options)


def publish_many_again(options, s):
    return p(s.db.publish_many, T, s.stored(), **options)


def through_publisher(s, events):
    with s.db.publisher(T, linger=10) as publisher:
        for event in events:
            publisher.send(b"", message_id=event.message_id)


def transact(s, effect, ids):
    with s.db.transaction() as tx:
        for name in ids:
            effect(tx, name)


def receive(s, **options):
    events = s.subscription(10, **options)
    return lambda: list(islice(events, 10))


def ack_with_effect(delivery):
    with delivery.transaction() as tx:
        tx.publish(T, b"", after=LATER)


def join(s, group):
    with s.db.consume(T, group=group, mode="shared"):
        pass


def new_topic(s):
    s.stack.callback(s.remove_topic, name := s.name())
    return name


def new_group(s):
    s.stack.callback(s.remove_group, name := s.name())
    return name


def with_receipts(verb, s, **body):
    path, receipts = s.receipts()
    return p(s.http, "POST", f"{path}/{verb}", receipts=receipts, **body)


def pull(s):
    return p(s.http, "POST", f"{s.pulled_group()}/pull", limit=s.shape.ids)


def run_again(s):
    event = s.db.get(T, s.letter())
    place = {"message_id": event.message_id, "partition": event.partition, "offset": event.offset}
    return p(s.http, "POST", f"{TOPIC}/rerun", **place)


def get(path):
    return lambda s: p(s.http, "GET", path)


def batch(s, ids, **options):
    events = [{"payload": "", "message_id": name, **options} for name in ids]
    return p(s.http, "POST", f"{TOPIC}/batch", events=events)
