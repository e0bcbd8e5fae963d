"""The parts of the calls that `tests/public/table.py` has for this harness."""

from operator import attrgetter

#: The key and name of five events, with the ids "mine0" to "mine4". The many alternate between "a" and "b".
MINE = "mine"
FIRED = "queued running retrying"
RARE_KEY = {"key": MINE}
FAILED = {"by": "fired", "newest_first": True, "status": "failed"}


def first_ids(count):
    return [(f"e{n}", None) for n in range(count)]


def on_client(method, *arguments, **options):
    """Return a call of the client's method, such as "get" or "dlq.retry", on the topic."""
    return lambda db: attrgetter(method)(db)("t", *arguments, **options)


def on_route(method, path, **fields):
    return lambda api: api.call(method, f"/topics/t{path}", **fields)


def in_states(states, name, call):
    return {f"{name}, {state}": (state, call) for state in states.split()}


async def replayed(db, **options):
    return [one async for one in db.replay("t", **options)]


async def split_in_two(db):
    return await db.split_topic("t", 2)
