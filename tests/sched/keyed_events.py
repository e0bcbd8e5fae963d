"""Short ways to fill a queue with keyed events, and to read its positions."""

from tests.sched.clocks import instant


def read(queue, keys, now_ms=0, most=None):
    """Give a queue all the keys that it wants, `most` at a time. Return how many it read again."""
    reread = 0
    while True:
        queue.has_work(len(keys), instant(now_ms))
        if run := queue.rereads_wanted(0, len(keys)):
            queue.add_rereads(run[0], keys[slice(*run)][:most])
            reread += run[1] - run[0]
        elif run := queue.keys_wanted(0, len(keys)):
            queue.add_keys(run[0], keys[slice(*run)][:most])
        else:
            return reread


def positions(grants) -> list[int]:
    return [position for grant in grants for position in range(grant.start, grant.stop)]
