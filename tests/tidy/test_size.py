"""The limit on function length."""

import ast
from collections.abc import Iterator

import pytest

from tests.tidy.repository import EVERYTHING, read, statements

FUNCTION_LINES_MAX = 60


def functions(path: str) -> Iterator[tuple[str, int]]:
    """Yield each function's name and body length in lines, excluding the docstring."""
    for node in statements(ast.parse(read(path))):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            body = node.body[1:] if ast.get_docstring(node) else node.body
            last = node.end_lineno or node.lineno
            yield f"{path}:{node.lineno} {node.name}", last - body[0].lineno + 1 if body else 0


@pytest.mark.long
def test_no_function_is_too_long() -> None:
    long = dict(item for path in EVERYTHING for item in functions(path))
    assert {name: lines for name, lines in long.items() if lines > FUNCTION_LINES_MAX} == {}
