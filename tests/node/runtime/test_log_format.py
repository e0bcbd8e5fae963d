"""The node's log formats."""

import logging

import pytest

from chronosdb.node.runtime.log_format import JsonLines, TextLines


@pytest.mark.parametrize("formatter", [TextLines("w1"), JsonLines("w1")])
def test_neither_a_message_nor_an_exception_can_forge_a_line(formatter: logging.Formatter) -> None:
    text = "a\nforged\rforged\x1b[35m"
    failure = (ValueError, ValueError(text), None)
    record = logging.LogRecord("node", logging.INFO, "", 0, "reason: %s", (text,), failure)
    first, *rest = formatter.format(record).splitlines()
    assert r"reason: a\nforged" in first
    assert first.isprintable()
    assert all(line.startswith("  ") and line.isprintable() for line in rest)
