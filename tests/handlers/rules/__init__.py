"""Judges a history. A rule is a generator of violations: a text, or a text with tags."""

from tests.handlers.history import Finding
from tests.handlers.rules import starts, topic, waiting
from tests.handlers.rules.conditions import Conditions, GroupView

#: The rules that a busy machine can break, because they limit how long something takes.
TIMED = frozenset(rule.__name__ for rule in (*waiting.RULES, *topic.TIMED_RULES))


def judge(program, history):
    """Return all violations."""
    conditions = Conditions(program, history)
    findings = list(history.findings)
    for rule in (*topic.RULES, *topic.TIMED_RULES):
        findings += _apply(rule, conditions, "")
    for group in program.groups:
        view = GroupView(conditions, group)
        for rule in (*starts.RULES, *waiting.RULES):
            findings += _apply(rule, view, f"{group.name}: ", *view.tags)
    return findings


def _apply(rule, subject, prefix, *common):
    for violation in rule(subject):
        text, *tags = (violation,) if isinstance(violation, str) else violation
        yield Finding(rule.__name__, prefix + text, frozenset({*common, *tags}))
