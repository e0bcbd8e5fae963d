"""Rewording of the remedies in error messages."""

import ast

import pytest

from chronosdb.common.advice import REMEDIES, reworded
from chronosdb.wire.errors import ids_taken
from tests.tidy.repository import SOURCES, read


@pytest.mark.long
def test_every_remedy_still_ends_a_message():
    """Rewording a message in the source would otherwise bring Python advice back."""
    candidates = (read(path) for path in SOURCES if not path.endswith("advice.py"))
    texts = [
        node.value
        for source in candidates
        if any(ending[-12:] in source for ending in REMEDIES)
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    ]
    assert [end for end in REMEDIES if not any(text.endswith(end) for text in texts)] == []


def test_only_the_ending_changes():
    message = reworded(ids_taken(["(use None for no key)"]).message, "kafka")
    assert message.startswith("message id '(use None for no key)' was")
    assert message.endswith("Use a new id")
