"""Seeded demand. Amounts are seconds of the node's work, so they overload a node of any speed."""

from dataclasses import dataclass
from random import Random

from tests.overload.kinds import NEW_WORK

USERS = ("ann", "bob")
TOPICS = ("a", "b", "c")
LENGTH_S = 8.0
#: Longer than all the work of a program.
PATIENT_S = 120.0
_ADDRESSES = ("10.0.0.1", "10.0.0.1", "10.0.0.2")
#: These would lose their order if they gave up a request and went on.
ORDERED = ("publisher", "kafka")
_CALLS = tuple(kind for kind in NEW_WORK if kind != "PublishInOrder")
#: The kinds of request that each type of client sends.
KINDS = {
    "native": _CALLS,
    "worker": _CALLS,
    "publisher": ("PublishInOrder",),
    "kafka": ("Produce",),
    "http": ("POST",),
    "http_once": ("POST once",),
    "connects": ("Hello",),
}
#: The clients to draw from. The usual ones are there twice.
_ANYONE = ("native", "worker", "publisher", "publisher", "kafka")
_ANYONE += ("http", "http_once", "connects", "native", "http")


@dataclass(frozen=True)
class Source:
    """One client, which sends `work_s` of requests at random times within its period."""

    client: str
    kinds: tuple[str, ...]
    work_s: float
    timeout_s: float = PATIENT_S
    start_s: float = 0.0
    length_s: float = LENGTH_S
    user: str = USERS[0]
    topic: str = TOPICS[0]
    address: str = _ADDRESSES[0]

    def __str__(self):
        return (
            f"{self.client} {self.user}@{self.address} to {self.topic}: {self.work_s:.2f} s of "
            f"{'+'.join(self.kinds)} from {self.start_s:.1f} s for {self.length_s:.1f} s, "
            f"timeout {self.timeout_s:g} s"
        )


def program_of(seed):
    """Return sources that exceed the node's capacity: floods, bursts, light callers and a worker."""
    random = Random(seed)

    def source(clients, work_s, timeouts_s, **period):
        client = random.choice(clients)
        kinds = random.sample(KINDS[client], min(random.choice((1, 1, 3)), len(KINDS[client])))
        return Source(
            client,
            tuple(kinds),
            work_s,
            PATIENT_S if client in ORDERED else random.choice(timeouts_s),
            user=random.choice(USERS),
            topic=random.choice(TOPICS),
            address=random.choice(_ADDRESSES),
            **period,
        )

    floods = random.choice((1, 1, 2, 6))
    flood_s = random.uniform(1.3, 2.2) * LENGTH_S / floods
    sources = [source(_ANYONE, flood_s, (1, 2, 3, PATIENT_S)) for _ in range(floods)]
    for _ in range(random.randint(1, 2)):
        period = {"start_s": random.uniform(0, 5), "length_s": random.choice((0, 0.2, 2))}
        sources.append(source(_ANYONE, random.uniform(1, 3), (PATIENT_S,), **period))
    light = random.randint(3, 6)
    sources += [source(_ANYONE, 0.015 * LENGTH_S, (0.3, 3, 10, 30)) for _ in range(light)]
    sources.append(source(["worker"], random.choice((0.1, 3)), (PATIENT_S,), length_s=2))
    return sources
