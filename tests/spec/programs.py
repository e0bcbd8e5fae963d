"""Runs programs against the model, and shrinks those that disagree with it."""

from collections import Counter
from dataclasses import dataclass, field, replace

import trio
from trio.testing import MockClock

from tests.spec.generator import Generator
from tests.spec.job_generator import JOB_SEEDS, JobGenerator
from tests.spec.model import Settings
from tests.spec.rules import Rules
from tests.spec.world import world

STEPS = 30


@dataclass(frozen=True)
class Program:
    """A topic's settings, and steps: each is the name of a method of `Rules`, and its arguments."""

    settings: Settings
    steps: list = field(default_factory=list)
    nodes: int = 1
    small: bool = False
    seed: int = 0

    def __str__(self):
        """Format the program as the expression that runs it."""
        steps = "".join(f"    {step!r},\n" for step in self.steps)
        options = f"nodes={self.nodes}, small={self.small}, seed={self.seed}"
        return f"run(Program({self.settings!r}, [\n{steps}], {options}))"


def run(program, coverage=None, generator=None):
    """Run a program, and raise its first disagreement. A `generator` appends the steps instead."""

    async def main():
        async with (
            world(program.nodes, program.seed, small=program.small) as nodes,
            trio.open_nursery() as nursery,
        ):
            rules = Rules(
                nodes, nursery, program.settings, Counter() if coverage is None else coverage
            )
            await rules.begin()
            for step in generator.steps(rules, STEPS) if generator else program.steps:
                if generator:
                    program.steps.append(step)
                await rules.step(*step)
            await rules.end()

    try:
        trio.run(main, clock=MockClock(autojump_threshold=0))
    except ExceptionGroup as group:
        error = group
        while isinstance(error, ExceptionGroup):
            error = error.exceptions[0]
        raise error from None


def explore(seed, nodes, coverage=None):
    """Generate and run a seed's program. Return it, and its error or None."""
    generator = (JobGenerator if seed in JOB_SEEDS else Generator)(seed, nodes)
    program = Program(generator.settings, [], nodes, generator.small, seed)
    return program, _error_of(program, coverage, generator)


def agrees(seed, nodes):
    """Run a seed's program, and raise its error with the command that shrinks it."""
    program, error = explore(seed, nodes)
    if error is not None:
        error.add_note(f"python -m tests.spec --nodes {nodes} --seeds {seed} shrinks {program}")
        raise error


def kind_of(error):
    """Name what went wrong, without the details."""
    return getattr(error, "subject", type(error).__name__)


def shrink(program, error):
    """Remove steps for as long as the same kind of error remains. Return the rest and its error."""
    size = max(1, len(program.steps) // 4)
    while True:
        count = len(program.steps)
        for start in reversed(range(0, count, size)):
            shorter = replace(program, steps=program.steps[:start] + program.steps[start + size :])
            if (found := _error_of(shorter)) and kind_of(found) == kind_of(error):
                program = shorter
                error = found
        if size == 1 and len(program.steps) == count:
            return program, error
        size = max(1, size // 2)


def _error_of(*arguments):
    try:
        run(*arguments)
    except Exception as error:  # noqa: BLE001 - any error of the product is a finding
        return error
    return None
