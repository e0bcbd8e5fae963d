"""A statement does one thing: it assigns one value, or asserts one fact."""

import ast

import pytest

from tests.tidy.repository import EVERYTHING, read, statements

#: The two ends of a range are one thought.
RANGES = {
    ("first", "last"),
    ("lo", "hi"),
    ("low", "high"),
    ("start", "end"),
    ("start", "stop"),
    ("starts", "stops"),
}


def assigns_unrelated_values(node: ast.AST) -> bool:
    """Return whether `node` is like `a, b = x, y`, and is neither a swap nor a range."""
    match node:
        case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
            if any(isinstance(part, ast.Starred) for part in (*targets, *values)):
                return False
            names = tuple(map(ast.unparse, targets))
            is_swap = len(names) == 2 and any(ast.unparse(value) in names for value in values)
            return not is_swap and names not in RANGES
    return False


def asserts_several_facts(node: ast.AST) -> bool:
    """Return whether `node` is like `assert (a, b) == (x, y)`, which hides the part that failed."""
    match node:
        case ast.Assert(ast.Compare(ast.Tuple(), [ast.Eq()], [ast.Tuple()])):
            return True
    return False


def does_several_things(node: ast.AST) -> bool:
    return assigns_unrelated_values(node) or asserts_several_facts(node)


@pytest.mark.long
def test_each_statement_does_one_thing() -> None:
    found = [
        f"{path}:{node.lineno}"
        for path in EVERYTHING
        for node in statements(ast.parse(read(path)))
        if does_several_things(node)
    ]
    assert found == [], "write one statement for each value or fact"


@pytest.mark.parametrize(
    ("source", "is_refused"),
    [
        ("rows, count = [], 0", True),
        ("assert (event.key, event.attempt) == (b'k', 1)", True),
        ("a, b = b, a", False),
        ("taken, self.waiting = self.waiting, []", False),
        ("start, stop = 0, 10", False),
        ("host, port = address", False),
        ("assert address == ('localhost', 9000)", False),
    ],
)
def test_the_check_allows_swaps_ranges_and_unpacking(source: str, is_refused: bool) -> None:
    assert does_several_things(ast.parse(source).body[0]) is is_refused
