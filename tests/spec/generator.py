"""Chooses a program's settings and steps from a seed.

There are few ids and keys, so that they collide. Each seed enables only some of the operations and
entrances, which reaches deeper states than using all would, and most seeds have a theme that makes a few
features meet. Steps aim at the model's present events, giving each state the same chance.
"""

from dataclasses import dataclass, field, replace
from itertools import count, cycle
from random import Random

from tests.spec.model import TASKS, Settings
from tests.spec.priority_model import QUEUE

IDS = ("a", "b", "c", "d")
KEYS = ("ann", "bob", "eve", None)
GROUPS = ("g", "h")
#: How often each step is chosen, if it is enabled.
WEIGHTS = {
    "publish": 12,
    "receive": 7,
    "advance": 3,
    "audit": 1,
    "create_group": 2,
    "replace": 4,
    "debounce": 3,
    "keep": 3,
    "supersede": 4,
    "late_burst": 1.5,
    "repeat": 3,
    "cancel": 6,
    "reschedule": 3,
    "cancel_where": 2,
    "get": 2,
    "erase": 3,
    "await_erasure": 1,
    "limit_pending": 2,
    "reset_group": 1.5,
    "delete_group": 0.5,
    "pause_group": 1.5,
    "limit_group": 1,
    "limit_keys": 1.5,
    "crowd": 2,
    "retry_now": 2,
    "handle_letter": 5,
    "work": 4,
    "struggle": 2,
    "ack": 3,
    "nack": 8,
    "release": 2,
    "transact": 4,
    "flood": 0.25,
    "restart": 2,
    "strand": 2,
}
#: Enabled by their theme, and in a third of the other seeds.
RARE_WEIGHTS = {"restore": 2, "delete_protected": 0.1}
ALWAYS = ("publish", "receive", "nack", "advance", "audit", "create_group")
#: In hours. Their fractions differ, so that no two deadlines from different hours are close.
MAX_WAITS = (0.6, 1.8, 1.8, 2.4)
#: Longer than the dedup window of a topic with retention.
LONG_WAIT = 3.9
#: Mutants rely on the programs of the seeds up to this one, which therefore leave out these steps.
FIXED_SEEDS = 100
#: Those up to this one stop no running job, so that they fill the table's other rows.
TABLE_SEEDS = 500
#: From this seed on, every program may split its topic. Below it, three in ten may.
SPLIT_SEEDS = 10**9
#: From this seed on, every second program is about stopping running jobs.
STOP_SEEDS = 2 * 10**9
#: From this seed on, unfinished events outlast the dedup window in every program.
AGING_SEEDS = 3 * 10**9
#: In these seeds, a group has limits per key and pulls over HTTP, where the model knows a key's rate.
RATE_SEEDS = range(4 * 10**9, 5 * 10**9)
#: Above `TABLE_SEEDS`, the multiples of this also pause and resume a queue and its priorities.
PRIORITY_EVERY = 7
LATER_STEPS = ("debounce", "keep", "limit_keys", "crowd", "supersede", "late_burst")
_CALLS = ("native", "blocking", "http")


@dataclass(frozen=True)
class Theme:
    """A bias towards some features."""

    #: The steps that are enabled, and four times as likely.
    steps: str = ""
    settings: dict = field(default_factory=dict)
    #: The first group's mode and consumer, and the usual entrance of a publish.
    group: dict = field(default_factory=dict)
    via: str | None = None
    #: The shares of events that are due later, and that expire.
    later: float = 0.35
    expiring: float = 0.2


THEMES = (
    Theme(),
    Theme("erase struggle nack receive strand", {"max_attempts": 12}),
    Theme("replace cancel", {"partitions": 3}, via="kafka", later=0.7),
    Theme("limit_pending erase publish", {"partitions": 1}, via="transaction", later=0.9),
    Theme("cancel cancel_where nack receive", {"max_attempts": 12}, later=0.1),
    Theme("nack receive", {"max_attempts": 12}, {"mode": "keyed"}, later=0.1, expiring=0.7),
    Theme(
        "struggle flood",
        {"partitions": 1, "max_attempts": 12},
        {"mode": "fair", "consumer": "http"},
        later=0.1,
    ),
    Theme("work advance", {"cleanup": "compact"}, later=0.1),
    Theme("handle_letter receive", {"max_attempts": 1}, {"consumer": "http"}, expiring=0.5),
    Theme("repeat transact release receive", group={"consumer": "native"}, via="transaction"),
    Theme("cancel cancel_where replace reschedule restore", later=0.8),
    Theme("debounce replace keep advance reschedule", later=0.9),
    Theme("limit_keys crowd receive", {"max_attempts": 12}, {"mode": "fair"}, later=0.1),
    Theme("supersede replace cancel late_burst nack receive", {"max_attempts": 12}, later=0.2),
    Theme("limit_pending replace keep advance", {"partitions": 1}, via="transaction", later=0.9),
)
STOPPING = Theme("publish cancel receive restart transact release", later=0.1)
RATED = Theme("limit_keys crowd receive ack", group={"mode": "fair", "consumer": "http"}, later=0.1)
AGING = Theme(
    "cancel get nack receive advance",
    {"max_attempts": 12, "forgets": True},
    later=0.1,
    expiring=0.05,
)


class Generator:
    def __init__(self, seed, nodes):
        self._random = random = Random(seed)
        self._left_out = set(LATER_STEPS if seed <= FIXED_SEEDS else ())
        themes = [one for one in THEMES if self._left_out.isdisjoint(one.steps.split())]
        is_stopping = seed >= STOP_SEEDS and seed % 2 == 0
        theme = STOPPING if is_stopping else themes[seed % len(themes)]
        theme = AGING if seed >= AGING_SEEDS else theme
        self._theme = theme = RATED if seed in RATE_SEEDS else theme
        self._stops = Random(f"stops {seed}")
        self._overloads = Random(f"overloads {seed}")
        self._overload_share = 0.02 * (seed > TABLE_SEEDS)
        self._stop_share = 0.5 * (seed > TABLE_SEEDS)
        cleanup = random.choice(("keep", "keep", "keep", "delete", "compact"))
        settings = Settings(random.choice((1, 1, 2, 3)), random.choice((1, 2, 12)), cleanup)
        self.settings = replace(settings, **theme.settings)
        self.small = random.random() < 0.5
        self._weights = {
            name: weight * (4 if name in theme.steps.split() else random.choice((1, 1, 2)))
            for name, weight in WEIGHTS.items()
            if name not in self._left_out
            if name in (*ALWAYS, *theme.steps.split()) or random.random() < 0.5
        }
        if "restore" in theme.steps or seed % 3 == 0:
            scale = 4 if "restore" in theme.steps else 1
            self._weights |= {name: scale * weight for name, weight in RARE_WEIGHTS.items()}
        self._weights["advance"] *= (1 if cleanup == "keep" else 2) / nodes
        if nodes > 1:  # Failovers take long.
            self._weights["restart"] = 2
        else:
            self._weights.pop("strand", None)
        #: Draws the steps that change nothing in the topic, so that they leave the others as they are.
        self._aside = Random(f"{seed} aside")
        self._outages = Random(f"{seed} outages")
        self._outage_share = 0.1 if seed > FIXED_SEEDS else 0
        self._leases = Random(f"{seed} leases")
        self._splits = Random(f"{seed} splits")
        has_splits = seed >= SPLIT_SEEDS or (seed > FIXED_SEEDS and self._splits.random() < 0.3)
        self._split_share = 0.06 if has_splits else 0
        self._pauses = Random(f"{seed} priorities")
        self._pause_share = 0.4 * (seed > TABLE_SEEDS and seed % PRIORITY_EVERY == 0)
        self._integration = self._pauses.choice(("celery", "django"))
        self._outcomes = Random(f"{seed} outcomes")
        self._endings = (None, "failed", "retried") if seed > TABLE_SEEDS else (None,)
        self._results = Random(f"{seed} results")
        self._names = Random(f"{seed} names")
        self._tasks = (None, *TASKS) if seed > TABLE_SEEDS else (None,)
        self._has_schedules = seed % 2 == 1
        self._has_jitter = seed > FIXED_SEEDS and seed % 4 == 3
        self._lost = count(1000)
        self._by_id = cycle((True, False))
        self._resumes = cycle((True, True, False))
        entrances = (*_CALLS, "transaction", "kafka")
        self._entrances = {one for one in entrances if random.random() < 0.6}
        self._keys = random.sample(KEYS, random.choice((2, 2, 3, 4)))
        self._published = []

    def steps(self, rules, count):
        """Yield the steps of a program, each after the previous one has run."""
        self._model = rules.model
        self._states = rules.states
        if self._theme.group or self._random.random() < 0.85:
            first = self._create_group() | self._theme.group
            is_refused = first["mode"] == "ordered" and first["consumer"] != "native"
            yield "create_group", first | {"mode": "shared"} if is_refused else first
        if "limit_keys" in self._theme.steps:
            yield "limit_keys", self._limit_keys()
        for _ in range(count):
            self._holding = [group for group, _ in rules.held]
            names = [name for name in self._weights if self._applies(name)]
            [name] = self._random.choices(names, [self._weights[name] for name in names])
            if name == "crowd":
                yield from self._crowd()
                continue
            arguments = getattr(self, f"_{name}")()
            yield (
                "publish"
                if name in {"replace", "debounce", "keep", "supersede", "repeat"}
                else name,
                arguments,
            )
            yield from self._asides(rules)

    def _asides(self, rules):
        """Yield the steps that have generators of their own, and so leave a seed's others alone."""
        if self._has_schedules and self._aside.random() < 0.25:
            yield "schedule", self._schedule()
        if self._pauses.random() < self._pause_share:
            yield "pause_priority", self._pause_priority()
        if self._aside.random() < 0.03:
            yield "step_clock", self._step_clock()
        if rules.held and self._outages.random() < self._outage_share:
            yield "restart_proxy", {"seconds": self._outages.choice((0, 1, 4))}
        if rules.held and self._leases.random() < self._outage_share:
            yield "outlast", {"index": self._leases.randrange(3)}
        if self._overloads.random() < self._overload_share:
            yield "overload", {"via": self._overloads.choice(_CALLS)}
        if self._splits.random() < self._split_share:
            yield "split", self._split()

    def _applies(self, name):
        model = self._model
        if name in {"ack", "nack", "release", "transact"}:
            return bool(self._holding)
        if name in {"receive", "work", "struggle"}:
            is_ready = any(model.deliverable(group) for group in model.groups.values())
            return bool(model.groups) and (is_ready or self._random.random() < 0.2)
        needs = {
            "create_group": len(model.groups) < len(GROUPS),
            "handle_letter": model.listed_letters(),
            "await_erasure": model.erased_texts,
            "crowd": any(one.key_rate or one.key_concurrency for one in model.groups.values()),
            "repeat": self._published,
            "restore": any(one.state == "cancelled" for one in model.events),
            "flood": "flood" in self._theme.steps,
            "limit_pending": len(model.logs) == 1,
        }
        return bool(needs.get(name, name == "publish" or model.events))

    def _pick(self, *choices):
        return self._random.choice(choices)

    def _via(self, *others):
        return self._pick(*[one for one in (*_CALLS, *others) if one in self._entrances] or _CALLS)

    def _later(self):
        return self._model.now + self._pick(0.5, 0.5, 1.5, 4.5, 30.5)

    def _partition(self):
        return self._random.randrange(len(self._model.logs))

    def _group(self):
        return self._pick(*self._model.groups or GROUPS)

    def _target(self):
        """Name an event, mostly one that exists, and sometimes with no key or another one."""
        events = [one for one in self._model.events if one.content.id]
        if not events or self._random.random() < 0.1:
            return {"id": self._pick(*IDS), "key": self._pick(*self._keys)}
        event = self._event(events)
        key = self._pick(event.key, event.key, event.key, None, self._pick(*self._keys))
        return {"id": event.content.id, "key": key}

    def _event(self, events):
        state = self._pick(
            *sorted({state for one in events for state in self._states(one)}) or [""]
        )
        return self._pick(*[one for one in events if state in self._states(one)] or events)

    def _content(self, *, is_kafka=False):
        number = len(self._published) + 1
        is_limited = self._model.max_pending
        fields = {"id": self._pick(*IDS, f"e{number}", f"e{number}", f"e{number}")}
        fields |= {"key": self._pick(*self._keys), "number": number}
        if self._random.random() < (0.8 if is_limited else self._theme.later):
            fields["at"] = self._later()
        if not is_kafka and self._random.random() < self._theme.expiring:
            fields["expires"] = fields.get("at", self._model.now - 0.5) + self._pick(1, 1, 3)
        if not is_kafka and self.settings.cleanup == "compact" and self._random.random() < 0.3:
            fields["number"] = 0
        self._published.append(fields | {"is_kafka": is_kafka})
        return fields

    def _publish(self):
        via = self._via(
            "transaction",
            "kafka",
        )
        via = self._pick(via, *[self._theme.via or via] * 3)
        place = {"partition": self._partition()} if via == "kafka" else {}
        return {"via": via, **self._content(is_kafka=via == "kafka"), **place}

    def _successor(self):
        """Return new content for an id that is probably in use."""
        fields = self._content() | self._target()
        self._published[-1] |= fields
        return fields

    def _replace(self):
        return {"via": self._via("transaction"), "replace": True, **self._successor()}

    def _debounce(self):
        return self._replace() | {"max_wait": self._pick(*MAX_WAITS, LONG_WAIT)}

    def _keep(self):
        return {"via": self._via("transaction"), "keep": True, **self._successor()}

    def _supersede(self):
        step = self._pick(self._replace, self._debounce, self._keep)() | {"until": "started"}
        events = [one for one in self._model.events if one.content.id]
        started = [one for one in events if self._states(one) & {"running", "retrying"}]
        if started and self._random.random() < 0.5:
            event = self._pick(*started)
            step |= {"id": event.content.id, "key": event.key}
        return step

    def _late_burst(self):
        calls = []
        target = self._target()
        for _ in range(self._pick(1, 2, 4)):
            fields = self._content() | target | {"at": self._later()}
            fields.pop("expires", None)
            self._published[-1] = fields | {"is_kafka": False}
            calls.append((self._pick("replace", "keep"), fields))
        return {"calls": calls, "hours": self._pick(1, 1, 3)}

    def _repeat(self):
        fields = dict(self._pick(*self._published))
        if fields.pop("is_kafka"):
            return {"via": "kafka", **fields, "partition": self._partition()}
        if "at" not in fields and fields.get("expires", float("inf")) <= self._model.now:
            del fields["expires"]
        return {"via": self._via("transaction"), **fields}

    def _reach(self):
        reach = self._pick("pending", "queued", "retries")
        if self._theme is STOPPING:
            return self._pick(reach, "running", "running", "running")
        return (
            "running" if reach == "retries" and self._stops.random() < self._stop_share else reach
        )

    def _cancel(self):
        reach = self._reach()
        via = self._via("transaction", "kafka") if reach == "pending" else self._via()
        place = {"partition": self._partition()} if via == "kafka" else {}
        target = self._target()
        model = self._model
        running = [one for group in model.groups.values() for one in model.running(group)]
        running = [one for one in running if one.content.id]
        if self._theme is STOPPING and running and self._random.random() < 0.8:
            event = self._pick(*running)
            target = {"id": event.content.id, "key": event.key}
        if self._theme is STOPPING and via == "http" and reach != "pending":
            place = {"by_place": self._stops.random() < 0.5}
        return {"via": via, **target, "reach": reach, **place}

    def _reschedule(self):
        at = self._pick(None, self._later(), self._later())
        return {"via": self._via("transaction"), **self._target(), "at": at}

    def _cancel_where(self):
        key = self._pick(*self._keys)
        end = self._pick(None, None, self._later() + 0.25)
        reach = self._reach()
        task = self._names.choice(self._tasks)
        return {"via": self._via(), "key": key, "end": end, "reach": reach, "task": task}

    def _restore(self):
        return {
            "via": self._via(),
            "steps": self._pick(2, 5, 10, 1000),
            "key": self._pick(None, self._pick(*self._keys)),
            "overdue": self._pick(None, "deliver", "skip"),
            "dry_run": self._random.random() < 0.2,
            "by_id": next(self._by_id),
        }

    def _delete_protected(self):
        return {"via": self._via()}

    def _get(self):
        return {"via": self._via(), **self._target()}

    def _erase(self):
        model = self._model
        keys = [one.content.key for one in model.effects] * 3
        keys += [self._event(model.events).key] * 3 if model.events else []
        return {"via": self._via(), "key": self._pick(*filter(None, keys + self._keys))}

    def _await_erasure(self):
        return {}

    def _limit_pending(self):
        return {"via": self._via(), "count": self._pick(0, 1, 1, 1, 2)}

    def _create_group(self):
        consumer = self._pick("native", "native", "native", "http", "http", "http", "webhook")
        mode = self._pick("shared", "keyed", "fair", "ordered" if consumer == "native" else "fair")
        group = next(name for name in GROUPS if name not in self._model.groups)
        start = self._pick("earliest", "earliest", "latest")
        return {"via": self._via(), "group": group, "mode": mode} | {
            "history": any(self._endings) and self._outcomes.random() < 0.6,
            "consumer": consumer,
            "start": start,
        }

    def _reset_group(self):
        to = self._pick("earliest", "earliest", "latest")
        return {"via": self._via(), "group": self._group(), "to": to}

    def _delete_group(self):
        return {"via": self._via(), "group": self._group()}

    def _pause_group(self):
        group = self._model.groups.get(name := self._group())
        return {"via": self._via(), "group": name, "paused": not (group and group.paused)}

    def _pause_priority(self):
        pick = self._pauses.choice
        name = pick((QUEUE, QUEUE, "high", "high", "low"))
        paused = pick((True, False, name == QUEUE))
        via = pick(("native", "http"))
        return {"via": via, "group": self._integration, "name": name, "paused": paused}

    def _limit_group(self):
        limits = {"rate": self._pick(None, 20), "concurrency": self._pick(None, 1, 2)}
        return {"via": self._via(), "group": self._group(), **limits}

    def _limit_keys(self):
        limits = {"concurrency": self._pick(None, 1, 1, 2), "rated": self._random.random() < 0.4}
        return {"via": self._via(), "group": self._group(), **limits}

    def _crowd(self):
        """Yield the steps in which one key's events ask for more than its limits allow."""
        key = self._pick(*self._keys)
        for _ in range(3):
            fields = self._content() | {"key": key}
            self._published[-1] |= fields
            yield "publish", {"via": self._via(), **fields}
        yield from [("receive", self._receive())] * 3

    def _retry_now(self):
        message_id = self._pick(None, self._target()["id"])
        return {"via": self._via(), "group": self._group(), "id": message_id}

    def _handle_letter(self):
        action = self._pick("retry", "retry", "redrive", "purge")
        via = self._pick("native", "blocking") if action == "redrive" else self._via()
        letter = self._pick(*self._model.listed_letters())
        return {"via": via, "action": action, "id": letter.content.id or "a"}

    def _receive(self):
        ready = [name for name, one in self._model.groups.items() if self._model.deliverable(one)]
        return {"group": self._pick(*ready * 4, self._group())}

    _work = _flood = _receive

    def _struggle(self):
        return self._receive() | {"times": self._pick(3, 4, 12)}

    def _ack(self):
        ended_as = self._outcomes.choice(self._endings)
        if ended_as is None and any(self._endings):
            ended_as = self._results.choice((None, None, "succeeded", "succeeded", "ignored"))
        return self._held() | {"ended_as": ended_as}

    def _held(self):
        return {"group": self._pick(*self._holding), "index": self._random.randrange(3)}

    def _release(self):
        held = self._held()
        return held | {"started": held["index"] == 0}

    def _nack(self):
        how = self._pick({}, {"hours": 1}, {"hours": 5}, {"hours": 30}, {"final": True})
        if "hours" in how and self._random.random() < 0.5:
            how |= {"counts": False}
        return self._held() | how

    def _transact(self):
        verbs = (
            "publish",
            "publish",
            "replace",
            "debounce",
            "keep",
            "supersede",
            "cancel",
            "reschedule",
        )
        verb = self._pick(*(one for one in verbs if one not in self._left_out))
        if verb == "publish":
            fields = self._pick(self._content(), dict(self._pick(*self._published)))
            fields = self._content() if fields.pop("is_kafka", False) else fields
        elif verb == "debounce":
            verb = "replace"
            fields = self._successor() | {"max_wait": self._pick(*MAX_WAITS)}
        elif verb == "supersede":
            verb = self._pick("replace", "keep")
            fields = self._successor() | {"until": "started"}
        elif verb in {"replace", "keep"}:
            fields = self._successor()
        else:
            fields = self._target() | {"number": 0, "at": self._later()}
        if "at" not in fields and fields.get("expires", float("inf")) <= self._model.now:
            del fields["expires"]
        return self._held() | {"verb": verb, **fields}

    def _schedule(self):
        pick = self._aside.choice
        verb = pick(("put", "put", "put", "pause", "resume", "trigger", "delete"))
        step = {"via": pick(("native", "http")), "verb": verb, "name": pick("sst")}
        if verb == "put":
            step["payload"] = step["name"] + pick("12")
            step["every"] = pick((1, 1, 2))
            step["catch_up"] = pick(("all", "all", "latest", "none"))
            step |= {"jitter": 1} if self._has_jitter and step["name"] == "s" else {}
        return step

    def _split(self):
        choice = self._splits.choice
        return {"via": choice(_CALLS), "factor": choice((2, 2, 4))}

    def _step_clock(self):
        partition = self._aside.randrange(len(self._model.logs))
        return {"hours": self._aside.choice((1, 30, 50_000)), "partition": partition}

    def _advance(self):
        return {"hours": self._pick(1, 1, 3, 3 if self.settings.cleanup == "keep" else 25)}

    def _restart(self):
        how = self._pick("stop", "crash", "crash", "rebuild", "restore")
        return {"how": how, "partition": self._partition(), "resume": next(self._resumes)}

    def _strand(self):
        number = next(self._lost)
        return {"id": f"lost{number}", "key": self._pick(*self._keys), "number": number}

    def _audit(self):
        return {"fetch": self._partition()} if "kafka" in self._entrances else {}
