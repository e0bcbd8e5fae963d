"""The steps of programs, by name.

A step is an async function that gets the world, its own `Span` and its arguments. It returns when
all that it has done to its surroundings is undone, such as a pause or a killed machine.
"""

from inspect import iscoroutinefunction

from tests.handlers.steps import (
    audit,
    consumers,
    events,
    groups,
    growing,
    machines,
    network,
    strain,
    tasks,
    work,
)


def _steps(*modules):
    named = [(name, getattr(module, name)) for module in modules for name in module.STEPS]
    assert all(iscoroutinefunction(step) for _, step in named)
    return dict(named)


STEPS = _steps(audit, consumers, events, groups, growing, machines)
STEPS |= dict.fromkeys(work.BATCHES, work.publish) | _steps(work)
#: Also those that no program draws at random.
ALL_STEPS = STEPS | _steps(network, strain, tasks)
