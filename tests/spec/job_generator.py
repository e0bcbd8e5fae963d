"""Chooses the steps of a program about typed tasks. Its few ids collide, and its topic stays empty."""

from itertools import count
from random import Random

from tests.spec.jobs import KEYS
from tests.spec.model import Settings

JOB_SEEDS = range(5 * 10**9, 6 * 10**9)
#: How often each step is chosen, if it is enabled and applies.
_WEIGHTS = {
    "send": 5,
    "start": 6,
    "finish": 8,
    "repeat": 3,
    "replace": 3,
    "keep": 2,
    "cancel": 3,
    "retry": 6,
    "rerun": 4,
    "purge": 2,
    "call_hooks": 1.5,
    "lose_leases": 3,
    "split": 1,
    "restart": 1.5,
    "advance": 3,
}
_ALWAYS = ("send", "start", "finish")
_ENDINGS = ("succeed", "commit", "fail", "reject")


class JobGenerator:
    def __init__(self, seed, nodes):
        self._random = random = Random(f"jobs {seed}")
        self.settings = Settings()
        self.small = random.random() < 0.5
        self._weights = {
            name: weight
            for name, weight in _WEIGHTS.items()
            if name in _ALWAYS or random.random() < 0.5
        }
        self._endings = random.choices(_ENDINGS, k=4)
        self._entrances = random.choice((["send"], ["send", "transaction"]))
        self._ids = random.sample(list(KEYS), random.choice((1, 2, 3)))
        self._full_share = random.choice((0, 0, 0.5)) * (nodes == 1)
        self._numbers = count(1)

    def steps(self, rules, count):
        """Yield the steps of a program, each after the previous one has run."""
        self._jobs = rules.jobs
        self._model = rules.jobs.model
        for _ in range(count):
            names = [name for name in self._weights if self._applies(name)]
            [name] = self._random.choices(names, [self._weights[name] for name in names])
            yield self._step(name)

    def _applies(self, name):
        model = self._model
        startable = model.in_state("waiting") + model.in_state("retrying")
        needs = {
            "send": True,
            "start": any(job.due <= model.now for job in startable),
            "finish": self._jobs.attempts,
            "lose_leases": model.in_state("running"),
            "call_hooks": any(job.attempt for job in model.jobs),
            **dict.fromkeys(("retry", "rerun", "purge"), model.in_state("failed")),
        }
        return bool(needs.get(name, model.jobs))

    def _step(self, name):
        pick = self._random.choice
        if name == "advance":
            return name, {"hours": pick((1, 1, 2, 3))}
        if name == "restart":
            return name, {"how": pick(("stop", "crash", "rebuild")), "partition": 0}
        return "job", self._arguments(name)

    def _arguments(self, name):
        pick = self._random.choice
        match name:
            case "send" | "repeat" | "replace" | "keep":
                return {"verb": "send", "via": pick(self._entrances), **self._call(name)}
            case "retry" | "rerun" | "purge":
                failed = pick(self._model.in_state("failed"))
                return {"verb": "resolve", "action": name, "name": failed.id}
            case "cancel":
                index = self._model.jobs.index(self._job())
                return {"verb": name, "index": index, "running": pick((True, True, False))}
            case "finish":
                step = {"index": self._random.randrange(4), "how": pick(self._endings)}
                step |= {"is_disk_full": True} if self._random.random() < self._full_share else {}
                return {"verb": name, **step}
        return {"verb": name}

    def _job(self):
        """Choose a job, giving each state the same chance."""
        state = self._random.choice(sorted({job.state for job in self._model.jobs}))
        return self._random.choice(self._model.in_state(state))

    def _call(self, name):
        if name == "repeat":
            job = self._job()
            return {"name": job.id, "number": job.number, "is_delayed": job.is_delayed}
        call = {"number": next(self._numbers), "is_delayed": self._random.random() < 0.25}
        if name != "send":
            return call | {"name": self._job().id, "reuse": name}
        # Most sends under a few ids would only be refused.
        fresh = f"{self._random.choice(self._ids)}{call['number']}"
        return call | {"name": self._random.choice((fresh, *self._ids))}
