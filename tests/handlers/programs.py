"""What a program is: one topic, its groups and consumers, its machines, and what happens to them."""

import re
from dataclasses import dataclass, field
from math import inf
from random import Random

#: By kind of queue: its topic, and the topic of its second priority.
TOPICS = {
    "plain": ("t", "t.high"),
    "celery": ("celery", "celery__p3"),
    "django": ("django.default", "django.default.high"),
    "tasks": ("app.work", ""),
}
#: A timer is due after this time, when every program has ended.
TIMER_S = 3000
#: After a machine has failed or returned: the failover, the grace period, and the clients' backoff.
RECOVERY_S = 15.0
#: The consumers that run in `Worker`, in the generator's own process.
WORKERS = ("async", "def")
#: The consumers that use HTTP, and so have no connection that could tell of their death.
OVER_HTTP = ("pull", "typescript", "webhook")
#: The consumers that ack a task which has raised, and report its failure.
FRAMEWORKS = ("celery", "django")
#: A worker's handler goes on for this long after it was told to stop, and keeps its slot and key.
WIND_UP_S = 2.0
_TOKEN = re.compile(rb"job<([^;]+);")


@dataclass(frozen=True)
class Job:
    """An event, and what its handler does."""

    name: str
    key: str
    seconds: float
    #: On a group's first call, "fail" raises an Exception, "panic" a BaseException, and "reject"
    #: makes a dead letter; in `FRAMEWORKS`, "fail" is final. "block"
    #: stops the whole process for `seconds`, as a call that holds the
    #: GIL does. On every call, "crash" kills the process, and "transact" acks in a transaction.
    then: str = ""
    after_s: float = 0
    expires_s: float | None = None
    #: Whether it has the queue's second priority.
    is_side: bool = False

    def __hash__(self):
        return hash(self.name)

    @property
    def token(self):
        """The text by which a handler, or a search of a disk, recognizes the job."""
        return f"job<{self.name};{self.seconds};{self.then}>"


def name_in(payload):
    """Return the name of the job whose token is in a payload, or None."""
    found = _TOKEN.search(payload)
    return found and found[1].decode()


def names_in(data):
    """Return the names of all jobs whose tokens are in some bytes."""
    return {name.decode(errors="replace") for name in _TOKEN.findall(data)}


@dataclass(frozen=True)
class Consumer:
    """A process that handles a group's events."""

    kind: str
    #: Its settings. Those that are left out have their defaults.
    options: dict = field(default_factory=dict)
    #: Whether it uses the client of the last release.
    is_released: bool = False

    @property
    def concurrency(self):
        return self.options.get("concurrency", 16 if self.kind == "webhook" else 1)

    @property
    def acks_early(self):
        """Whether it acks a task before it starts it, as Celery does by default."""
        return self.kind == "celery" and not self.options.get("acks_late")

    @property
    def timeout_s(self):
        return self.options.get("timeout", {"webhook": 30, "pull": inf}.get(self.kind, 300))

    @property
    def limit_s(self):
        """The time after which a call has failed. A thread cannot be interrupted, and gets more."""
        return self.timeout_s + (max(self.timeout_s, 300) if self.kind == "def" else 0)


@dataclass(frozen=True)
class Group:
    name: str
    mode: str
    consumers: tuple[Consumer, ...]
    #: The arguments of `update_group`.
    limits: dict = field(default_factory=dict)

    @property
    def kinds(self):
        return {one.kind for one in self.consumers}

    @property
    def has_workers(self):
        return not self.kinds & {"batches", "blocking", "loop", "fetch"}

    @property
    def controls_priorities(self):
        """Whether its pause and limits also apply to the second priority. The node goes by the name."""
        return self.name in {"celery", "django"}


@dataclass
class Program:
    groups: list[Group]
    #: Each is a name in `steps.STEPS` with its arguments. A step runs beside the following ones.
    steps: list[tuple] = field(default_factory=list)
    seed: int = 0
    is_real: bool = False
    #: Whether it also runs on Redis.
    has_twin: bool = False
    queue: str = "plain"
    #: The number of workers on each machine. One machine is a standalone node.
    machines: tuple[int, ...] = (1,)
    #: Whether the cluster comes from the last release, and has not finalized the upgrade.
    is_upgrading: bool = False
    partitions: int = 1
    #: The topic's settings, if they are not the defaults.
    settings: dict = field(default_factory=dict)
    #: Whether the first group also serves the queue's second priority.
    has_priorities: bool = False
    #: Whether that is the less urgent one, as it always is for Celery.
    is_side_low: bool = False
    #: The round trip between a consumer and a node, and that of the other clients.
    latency_s: float = 0
    producer_latency_s: float = 0
    #: The longest time that a call of a simulated disk takes.
    disk_s: float = 0
    #: Whether the Python clients in the generator's process reach only a load balancer.
    has_one_address: bool = False
    #: Whether the groups have the setting `history`.
    has_history: bool = False
    #: By job name, the sizes of the payloads that hold more than a token.
    payload_bytes: dict = field(default_factory=dict, repr=False)

    @property
    def topic(self):
        return TOPICS[self.queue][0]

    @property
    def side_topic(self):
        return TOPICS[self.queue][1]

    @property
    def is_cluster(self):
        return len(self.machines) > 1

    @property
    def max_attempts(self):
        return self.settings.get("max_attempts", 20)

    @property
    def ack_timeout_s(self):
        return self.settings.get("ack_timeout_ms", 30_000) / 1000

    @property
    def places(self):
        """Each consumer with its group. Steps refer to a consumer by its index in this list."""
        return [(group, one) for group in self.groups for one in group.consumers]

    def payload_of(self, job):
        if not (size := self.payload_bytes.get(job.name)):
            return job.token
        return (job.token + Random(job.name).randbytes(size // 2).hex())[:size]

    def topic_of(self, job):
        return self.side_topic if job.is_side else self.topic

    def topics_of(self, group):
        has_side = self.has_priorities and group is self.groups[0]
        return [self.topic, self.side_topic][: 1 + has_side]

    @property
    def is_side_urgent(self):
        return not self.is_side_low and self.queue != "celery"

    def is_less_urgent(self, job):
        return job.is_side != self.is_side_urgent
