"""Turns a seed into a program. Each program uses a random subset of the steps."""

from random import Random

from tests.handlers.busy import generate_busy
from tests.handlers.jobs import generate_jobs
from tests.handlers.outage import generate_outage
from tests.handlers.programs import TIMER_S, WORKERS, Consumer, Group, Job, Program
from tests.handlers.steps import STEPS
from tests.handlers.steps.growing import SPLIT_PHASES
from tests.handlers.strain import generate_strain

#: In virtual time: busy workers, one node, several machines, and those with most steps at once.
#: Then long jobs in one outage, slowness and size, typed tasks, real processes, and Celery beside Redis.
KINDS = ("busy", "node", "cluster", "crowd", "outage", "strain", "jobs", "real", "twin")
#: The settings that Celery's manual recommends for long tasks.
LONG_TASKS = {"acks_late": True, "prefetch": 1}
CLUSTER_STEPS = frozenset(
    {"wrong_clock", "transfer", "drain", "rebalance", "add_machine", "replace_machine", "finalize"}
)
CELERY_STEPS = frozenset({"revoke", "ping"})
#: Only Celery and Django themselves publish to their queues, and never twice under one id.
PLAIN_STEPS = frozenset({"repeat", "thaw_producer", "schedule"})
#: The steps that mean the same on Redis.
TWIN_STEPS = CELERY_STEPS | {"flood", "burst", "trickle", "long_jobs", "delayed", "expiring"}
TWIN_STEPS |= {"urgent", "kill_consumer", "deploy", "freeze_consumer", "restart", "kill"}
_TENANTS = ("a", "b", "c")
_DOWN = ("down", "returning")
_PHASES = {
    "split": (*SPLIT_PHASES, "sealing", "opening", "end"),
    "backup": ("cutting", "copying"),
    "undo_cancel": ("cancelled",),
    "stop": ("requested",),
    **dict.fromkeys(("restore", "restart", "kill"), _DOWN),
    "stay_away": ("down", "dropped", "dropped", "returning"),
    **dict.fromkeys(("drain", "rebalance", "add_machine"), ("moving",)),
    **dict.fromkeys(("change_workers", "replace_machine"), ("down", "moving")),
}
_OUTAGES = ("restart", "kill", "stay_away", "freeze", "hang_disk", "wrong_clock", "restore")
_OUTAGES += ("change_workers", "replace_machine")
#: Some faults take three or four steps. Those of one theme are likely to be in one program.
_THEMES = {
    "consumers": (
        "flood",
        "long_jobs",
        "urgent",
        "pause",
        "cancel",
        "stop",
        "kill_consumer",
        "deploy",
    ),
    "splits": ("split", "long_jobs", "expiring", "trickle", "backup", "repeat", "audit", "stop"),
    "machines": ("stay_away", "wrong_clock", "change_workers", "busy_port", "drain", "rebalance"),
}
#: The steps that end at once, with the chance that one starts a volley of them.
_SHORT = dict.fromkeys(("cancel", "cancel_key", "erase", "reschedule", "update_topic"), 0.04)
_SHORT |= dict.fromkeys(("reset", "retry_now", "retry_letters", "audit", "repeat", "timers"), 0.04)
_SHORT |= dict.fromkeys(("kill_consumer", "deploy", "cancel_split", "backup", "undo_cancel"), 0.04)
_SHORT |= {"transfer": 0.5, "finalize": 1, "stop": 0.15}
_QUICK_WORK = ("burst", "delayed", "expiring", "urgent", "poison", "new_group", "thaw_producer")
#: These happen at most once in a program, because they take long or cannot be repeated.
_ONCE = ("finalize", "replace_machine", "add_machine", "restore", "stay_away", "poison")
_ONCE += tuple(CELERY_STEPS)
#: The seeds of the kind "crowd" take these in turn, as the step that most others meet.
_CROWDED = (
    "restart",
    "hang_disk",
    "restore",
    "kill",
    "replace_machine",
    "freeze",
    "change_workers",
)


def generate(kind, seed):
    if kind == "busy":
        return generate_busy(seed)
    if kind == "outage":
        return generate_outage(seed)
    if kind == "jobs":
        return generate_jobs(seed)
    if kind == "strain":
        return generate_strain(seed, generate("node", seed))
    rng = Random(f"{kind} {seed}")
    program = Program([], seed=seed, is_real=kind in {"real", "twin"}, has_twin=kind == "twin")
    is_crowd = kind == "crowd"
    kind = "cluster" if is_crowd else kind
    _choose_site(rng, program, kind)
    program.groups = _groups(rng, program, kind)
    steps = _Steps(rng, program, kind)
    (steps.write_crowd if is_crowd else steps.write)()
    if any(job.then == "crash" for job in steps.jobs):  # By default, it would go on for hours.
        program.settings["max_attempts"] = 5
    if kind == "cluster" and seed % 2 == 0:  # To its peers, such a machine looks the same.
        program.steps = [
            ("cut_off", *one[1:]) if one[0] == "freeze" else one for one in program.steps
        ]
    return program


def _choose_site(rng, program, kind):
    clusters = ((1, 1, 1), (2, 1, 1), (3, 1, 1), (3, 1, 1), (2, 2, 1))
    sites = {"cluster": clusters, "real": [(2, 1, 1)] if program.seed % 2 else [(1,), (2,)]}
    program.machines = rng.choice(sites.get(kind, [(1,)]))
    program.is_upgrading = program.is_cluster and rng.random() < (0.7 if program.is_real else 0.4)
    program.has_one_address = sum(program.machines) > 1 and program.seed % 5 in {1, 4}
    program.has_history = program.seed % 4 in {0, 3}
    queues = {"real": ("plain", "celery", "django")[program.seed % 3], "twin": "celery"}
    program.queue = queues.get(kind, "plain")
    program.partitions = rng.choice((6, 3, 3, 1) if program.is_cluster else (1, 1, 3))
    program.has_priorities = rng.random() < (0.35 if program.queue == "plain" else 0.7)
    program.latency_s = rng.choice((0, 0.01) if program.is_real else (0, 0.002, 0.01))
    if not program.is_real:
        program.producer_latency_s = rng.choice((0, 0.01, 0.01, 0.3))
        program.disk_s = rng.choice((0, 0, 0.002))
        if rng.random() < 0.4:
            program.settings = {"ack_timeout_ms": rng.choice((2000, 5000)), "backoff_ms": 200}


# ---- groups ----------------------------------------------------------------------------------


def _groups(rng, program, kind):
    """Return the group of the queue's own workers, and some of other kinds."""
    own = _workers if program.queue == "plain" else _framework
    makers = [_batches, _webhook, _fetch, _mixed, _workers]
    count = {"twin": 0, "real": 5 if program.is_cluster else 2}.get(kind, rng.choice((0, 1, 1, 2)))
    others = rng.sample(makers, count)
    if kind == "real" and _mixed not in others:
        others[-1] = _mixed
    return [make(rng, program, f"g{n}") for n, make in enumerate([own, *others])]


def _limits(rng, mode):
    limits = {}
    if mode == "fair" and rng.random() < 0.3:
        limits["key_rate"] = rng.choice((2, 25))
    if mode == "fair" and rng.random() < 0.3:
        limits["key_concurrency"] = rng.choice((1, 2))
    if not limits and rng.random() < 0.1:
        limits["rate"] = rng.choice((8, 20))
    return limits


def _worker(rng, mode):
    options = {}
    if rng.random() < 0.5:
        options["concurrency"] = rng.choice((1, 2, 4))
        options["mode"] = rng.choice((None, mode))
        options["credits"] = rng.choice((None, None, 12, 100))
        options["timeout"] = rng.choice((8, 300, 300))
    return Consumer(rng.choice(WORKERS), options)


def _workers(rng, _program, name):
    mode = rng.choice(("shared", "shared", "shared", "keyed", "keyed", "fair", "fair", "ordered"))
    consumers = tuple(_worker(rng, mode) for _ in range(rng.choice((1, 2, 2, 3))))
    return Group(name, mode, consumers, _limits(rng, mode))


def _framework(rng, program, _name):
    options = {"concurrency": rng.choice((1, 2, 4))}
    if program.queue == "celery":
        options |= rng.choice(({}, LONG_TASKS)) | {"events": rng.random() < 0.5}
    consumers = (Consumer(program.queue, options),) * rng.choice((1, 2, 2))
    return Group(program.queue, rng.choice(("shared", "shared", "fair")), consumers)


def _mixed(rng, program, name):
    """Return a group whose members use different clients."""
    mode = rng.choice(("shared", "keyed", "fair"))
    consumers = [Consumer("pull"), _worker(rng, mode)][: rng.randint(1, 2)]
    if program.is_real:
        options = rng.choice(({}, {"concurrency": 4}))
        consumers += [
            Consumer("typescript", options),
            Consumer("def", options, is_released=True),
        ]
    return Group(name, mode, tuple(consumers))


def _batches(rng, program, name):
    options = rng.choice(({}, {"max_stall": 60}))
    is_released = program.is_real and rng.random() < 0.5
    mode = rng.choice(("ordered", "shared", "keyed", "keyed"))
    if program.is_real and not program.is_cluster and not is_released:
        return Group(name, mode, (Consumer("blocking"),))
    return Group(name, mode, (Consumer("batches", options, is_released),))


def _webhook(rng, _program, name):
    return Group(name, rng.choice(("shared", "keyed", "fair")), (Consumer("webhook"),))


def _fetch(_rng, _program, name):
    return Group(name, "kafka", (Consumer("fetch"),))


# ---- steps -----------------------------------------------------------------------------------


class _Steps:
    """Writes a program's steps. Each method named after a step returns that step's arguments.

    A method may first add the steps that its own needs, such as a backup before a restore.
    """

    def __init__(self, rng, program, kind):
        self.rng = rng
        self.program = program
        self.kind = kind
        self.jobs = []
        #: Batches of timers that no step has changed yet. Each has a key of its own.
        self.timers_left = []
        self.used = set()
        #: Once the jobs take this long together, the rest are quick. An idle cluster costs CPU time.
        self.work_left_s = 400 if kind == "node" else 50
        # Steps return to the same few things, so that they meet.
        self.favourite_machine = rng.choice((0, 0, 1, 2)) * program.is_cluster
        #: If faults strike only the favourite, a majority is always well, and must serve.
        self.spares_majority = program.seed % 3 == 0

    def write(self):
        rng = self.rng
        possible = [name for name in STEPS if self._is_possible(name)]
        chosen = self._choose(possible)
        if "finalize" in possible and rng.random() < 0.15:
            self.step("finalize")
        # These last, so they come first.
        for name in sorted(CELERY_STEPS.intersection(possible)):
            if self.program.is_cluster or rng.random() < 0.5:
                self.step(name)
        if self.kind == "cluster":  # Every fault meets a publish.
            self.add("trickle", "native", [self.job(f"u{n}", 0) for n in range(70)], 0.6)
        self.step(rng.choice(("flood", "burst", "trickle")))
        self.step("timers" if "timers" in possible else "burst")
        self.add("wait", 0.5)
        if "finalize" in possible and "finalize" not in self.used:
            chosen.insert(rng.randint(0, len(chosen) // 3), "finalize")
        for name in chosen:
            # A finalization is short and rare, so it always starts together with many steps.
            if name in _SHORT and name not in self.used and rng.random() < _SHORT[name]:
                self._volley(name)
            else:
                self.step(name)
            is_away = self.program.is_cluster and self.program.steps[-1][0] == "stay_away"
            if is_away and not self.spares_majority:
                self._reshape()
            self._delay(name)

    def write_crowd(self):
        """Start most steps together with an outage. A short outage would seldom meet them by chance."""
        self.spares_majority = False
        self.add("trickle", "native", [self.job(f"u{n}", 0) for n in range(40)], 0.6)
        self.step("burst")
        self.step("timers")
        self.add("wait", 2)
        others = [name for name in STEPS if name not in {*_OUTAGES, "add_machine"}]
        others.append(self.rng.choice(_CROWDED))
        self._volley(_CROWDED[self.program.seed % len(_CROWDED)], others, share=0.75)

    def _volley(self, first, others=None, share=0.6):
        """Start a step together with most of the short ones, which would otherwise seldom meet."""
        others = others or [name for name in (*_SHORT, *_QUICK_WORK) if name != "finalize"]
        names = [name for name in others if name != first and self._is_possible(name)]
        names = [name for name in names if self.rng.random() < share]
        names = [name for name in names if name not in _ONCE or name not in self.used]
        # Choosing a step's arguments can add other steps before it.
        steps = [(name, *getattr(self, name, tuple)()) for name in [*names, first]]
        self.used.update(step[0] for step in steps)
        self.rng.shuffle(steps)
        self.program.steps += steps

    def _choose(self, possible):
        """Return the names of the steps: most of one theme, and some of all the others."""
        rng = self.rng
        is_cluster = self.program.is_cluster
        theme = _THEMES[rng.choice([*_THEMES, *["machines"] * 2 * is_cluster])]
        others = [name for name in possible if name not in theme]
        # A machine's fault excuses every wait for a while, so many programs have no other.
        if rng.random() < 0.5 and not (is_cluster and self.program.is_real):
            others = [name for name in others if name not in _OUTAGES]
        # A cluster costs more, so more must happen in it.
        count = rng.randint(1, 8) + is_cluster * (len(others) if self.program.is_real else 6)
        share = 1 if is_cluster and self.program.is_real else 0.7
        chosen = rng.sample(others, min(count, len(others)))
        chosen += [name for name in theme if name in possible and rng.random() < share]
        chosen += [name for name in others if name in CLUSTER_STEPS and rng.random() < 0.25]
        chosen += ["flood", "burst", "long_jobs"][: rng.randint(1, 3)]
        chosen += rng.choices(chosen, k=3)
        rng.shuffle(chosen)
        return chosen

    def _reshape(self):
        """Let an operator move replicas, and then leaders, while a machine is missing."""
        away = self.program.steps[-1][1]
        first, second = self.rng.sample([number for number in range(3) if number != away], 2)
        replicas = [("drain", *self.drain()), ("change_workers", first, False), ("rebalance",)]
        leaders = [("transfer", *self.transfer()), ("restart", second), ("restart", second)]
        self.add("reach", "stay_away", "dropped")
        for steps in (replicas, leaders):
            self.add(*self.rng.choice(steps))
            self.add("wait", 4)

    def _delay(self, name):
        """Decide when the next step starts: with this one, in one of its phases, or later."""
        if name == "pause" and self.rng.random() < 0.7:  # Events arrive while it lasts.
            self.add("wait", 2.7)
            self.step("urgent" if self.program.has_priorities else "burst")
        if name in _PHASES and self.rng.random() < 0.7:
            self.add("reach", name, self.rng.choice(_PHASES[name]))
        elif self.rng.random() < 0.45:
            self.add("wait", self.rng.choice((0.3, 1.1, 2.7, 6)))

    def _is_possible(self, name):
        program = self.program
        needs = {
            **dict.fromkeys(CLUSTER_STEPS, program.is_cluster),
            **dict.fromkeys(CELERY_STEPS, program.queue == "celery"),
            **dict.fromkeys(PLAIN_STEPS, program.queue == "plain"),
            **dict.fromkeys(("change_workers", "busy_port"), program.is_cluster or program.is_real),
            **dict.fromkeys(("evict", "poison"), bool(self._own_workers())),
            "finalize": program.is_upgrading,
            "urgent": program.has_priorities,
            "expiring": program.queue != "django",
        }
        return needs.get(name, True) and (self.kind != "twin" or name in TWIN_STEPS)

    def step(self, name):
        if name not in _ONCE or name not in self.used:
            self.used.add(name)
            self.add(name, *getattr(self, name, tuple)())

    def add(self, *step):
        self.program.steps.append(step)

    # What the arguments are made of.

    def job(self, key, seconds, then="", **more):
        if seconds > self.work_left_s:
            seconds = 0.03
        self.work_left_s -= seconds
        self.jobs.append(Job(f"{key}.{len(self.jobs)}", key, seconds, then, **more))
        return self.jobs[-1]

    def tenant(self):
        return self.rng.choice(_TENANTS)

    def via(self, *unable):
        if self.program.queue != "plain":
            return self.program.queue
        vias = ["native", "native", "http", "kafka", *["released"] * self.program.is_real]
        return self.rng.choice([one for one in vias if one not in unable])

    def group(self):
        groups = self.program.groups
        return self.rng.choice([0, *(n for n, one in enumerate(groups) if one.mode != "kafka")])

    def consumer(self):
        places = enumerate(self.program.places)
        own = [n for n, (_, one) in places if one.kind not in {"webhook", "fetch"}]
        return self.rng.choice([0, *own])

    def _own_workers(self):
        places = enumerate(self.program.places)
        return [n for n, (_, one) in places if one.kind in WORKERS and not one.is_released]

    def machine(self):
        other = self.rng.randrange(len(self.program.machines))
        number = self.rng.choice((self.favourite_machine, other))
        return self.favourite_machine if self.spares_majority else number

    def timer(self):
        if not self.timers_left:
            self.step("timers")
            self.add("wait", 0.5)
        return self.timers_left.pop()[0]

    def long_s(self):
        """Return the length of a job that outlasts some timeouts, as the stage can afford."""
        lengths = {"node": (4, 11, 20, 35, 70, 310), "cluster": (4, 11, 20, 35)}
        return self.rng.choice(lengths.get(self.kind, (6, 12, 20, 33)))

    # Work.

    def flood(self):
        seconds = self.rng.choice((0, 0, 0.03, 0.2, 0.2, 2))
        count = self.rng.choice({0: (50, 300), 2: (12,)}.get(seconds, (50, 50, 120)))
        if self.rng.random() < 0.3:
            return self.via(), [self.job(f"u{len(self.jobs)}", seconds) for _ in range(count)]
        key = self.tenant()
        is_slow = any(one.limits.get("key_rate", 25) < 25 for one in self.program.groups)
        is_slow |= any(
            one.kinds == {"batches"} and one.mode == "keyed" for one in self.program.groups
        )
        return self.via(), [
            self.job(key, seconds) for _ in range(min(16, count) if is_slow else count)
        ]

    def burst(self):
        jobs = []
        for _ in range(self.rng.randint(1, 8)):
            seconds = self.rng.choice((0, 0.03, 0.2, 0.2, 0.2, 2))
            then = self.rng.choice(["fail", "panic", "reject", "transact", "transact", *[""] * 10])
            jobs.append(self.job(self.tenant(), seconds, then))
        return self.via(), [*jobs, self.job(f"new{len(self.jobs)}", 0.03)]

    def trickle(self):
        count = self.rng.choice((12, 40))
        return self.via(), [self.job(self.tenant(), 0.03) for _ in range(count)], 0.5

    def long_jobs(self):
        """Return some long jobs, with short ones behind them."""
        can_block = all(one.timeout_s > 15 for _, one in self.program.places)
        if can_block and not self.program.is_real and self.rng.random() < 0.2:
            jobs = [self.job(self.tenant(), 15, "block")]
        else:
            seconds = self.long_s()
            jobs = [
                self.job(f"long{len(self.jobs)}", seconds)
                for _ in range(self.rng.choice((1, 1, 2)))
            ]
        jobs += [self.job(self.tenant(), 0.2) for _ in range(self.rng.choice((0, 6, 40)))]
        return self.via(), jobs

    def delayed(self):
        delays = self.rng.sample((0.5, 2, 5, 9), 3)
        return self.via(), [self.job(self.tenant(), 0.03, after_s=delay) for delay in delays]

    def timers(self):
        own = f"timer{len(self.jobs)}"
        self.timers_left.append([self.job(own, 0.03, after_s=TIMER_S) for _ in range(2)])
        others = [self.job(f"u{len(self.jobs)}", 0.03, after_s=TIMER_S) for _ in range(12)]
        return self.via(), [*self.timers_left[-1], *others]

    def expiring(self):
        jobs = [self.job(f"code{len(self.jobs)}", 0.03, expires_s=10) for _ in range(5)]
        return self.via("kafka"), jobs

    def urgent(self):
        """Return jobs of the second priority. Kafka's client here knows only the main topic."""
        seconds = self.rng.choice((0.03, 0.2, 2))
        count = self.rng.choice((3, 10))
        return self.via("kafka"), [self.job("side", seconds, is_side=True) for _ in range(count)]

    def poison(self):
        return self.via(), [self.job(self.tenant(), 1, "crash"), self.job(self.tenant(), 0.2)]

    def repeat(self):
        batches = [
            step[2] for step in self.program.steps if step[0] in {"timers", "flood", "burst"}
        ]
        return (self.rng.choice(batches)[-12:],)

    def thaw_producer(self):
        return (self.job(self.tenant(), 0.03),)

    # Events.

    def cancel(self):
        return (
            self.rng.choice([job for job in self.jobs if not job.key.startswith("timer")][-30:]),
        )

    def stop(self):
        """Stop a new long job with others of its key behind it, an earlier long job, or any job."""
        rng = self.rng
        long = [job for job in self.jobs if job.seconds >= 4 and job.then != "block"]
        if (choice := rng.random()) < 0.15:
            return *self.cancel(), rng.random() < 0.5
        if choice < 0.35 and long:
            return long[-1], rng.random() < 0.3
        key = f"long{len(self.jobs)}"
        seconds = min(self.long_s(), 20)
        self.work_left_s += seconds  # Little of it is going to run.
        job = self.job(key, seconds, rng.choice(("", "", "transact", "transact", "fail", "reject")))
        self.add("long_jobs", self.via(), [job, self.job(key, 0.2), self.job(key, 0.2)])
        self.add("reach", "long_jobs", "end")
        self.add("wait", rng.choice((0.3, 1.1)))
        # The job may have to outlast one of these first, or meet it on its way.
        if rng.random() < 0.4:
            name = rng.choice(("split", "split", "restart", "kill"))
            self.step(name)
            self.add("reach", name, rng.choice((*_PHASES[name], "end")))
        return job, rng.random() < 0.2

    def cancel_key(self):
        return (self.tenant(),)

    erase = cancel_key

    def reschedule(self):
        return self.timer(), self.rng.choice((0.5, 4))

    def undo_cancel(self):
        return self.timer(), self.rng.choice((0, 3))

    def schedule(self):
        return f"every{len(self.program.steps)}", 5

    def revoke(self):
        self.work_left_s += 30  # Few of these are going to run.
        self.add("flood", "celery", jobs := [self.job("revoked", 0.2) for _ in range(150)])
        self.add("reach", "flood", "end")
        return (jobs,)

    # Groups.

    def backlog(self):
        """Often give the next step some work to meet."""
        for name in ("long_jobs", "flood", "urgent"):
            if self._is_possible(name) and self.rng.random() < 0.4:
                self.step(name)
                self.add("reach", name, "end")

    def pause(self):
        self.backlog()
        return self.group(), self.rng.choice((1, 6, 9))

    def limit(self):
        number = self.group()
        values = {"rate": (2, 20), "concurrency": (1, 3)}
        if self.program.groups[number].mode == "fair":
            values |= {"key_rate": (1, 4, 50), "key_concurrency": (1, 2)}
        name = self.rng.choice(list(values))
        return number, name, self.rng.choice(values[name]), self.rng.choice((4, 9))

    def reset(self):
        return (self.group(),)

    retry_now = reset

    def new_group(self):
        return (f"visitor{len(self.program.steps)}",)

    # Consumers.

    def kill_consumer(self):
        """Kill a consumer once, or several times as a series of bad deploys does."""
        self.backlog()
        place = self.consumer()
        for _ in range(self.rng.choice((0, 0, 1, 2))):
            self.add("kill_consumer", place)
            self.add("reach", "kill_consumer", "end")
            self.add("wait", 2)
        return (place,)

    def deploy(self):
        return (self.consumer(),)

    def freeze_consumer(self):
        return self.consumer(), self.rng.choice((1, 15, 70 if self.kind == "node" else 15))

    def evict(self):
        return self.rng.choice(self._own_workers()), 6

    # Machines.

    def restart(self):
        return (self.machine(),)

    def kill(self):
        return self.machine(), self.rng.choice(("", "power")), self.rng.choice((0.2, 3, 8))

    def stay_away(self):
        return self.machine(), self.rng.choice(("power", "volume")), 25

    def freeze(self):
        return self.machine(), self.rng.choice((1, 5, 12))

    def hang_disk(self):
        return self.machine(), self.rng.choice((3, 12, 22))

    def wrong_clock(self):
        return self.machine(), self.rng.choice((5, 600, -5, -600))

    def busy_port(self):
        return self.favourite_machine, 20

    # Growing.

    def split(self):
        self.backlog()
        return (self.rng.choice((2, 2, 4)),)

    def cancel_split(self):
        self.step("split")
        self.add("reach", "split", self.rng.choice(SPLIT_PHASES))
        return ()

    def restore(self):
        if "backup" not in self.used:
            self.step("backup")
        self.add("reach", "backup", "end")
        return (self.rng.random() < 0.5,)

    def transfer(self):
        return (self.rng.randrange(60),)

    drain = transfer

    def change_workers(self):
        return self.machine(), self.rng.random() < 0.5

    def add_machine(self):
        return (self.rng.choice((3, 4)),)

    def replace_machine(self):
        return (self.machine(),)
