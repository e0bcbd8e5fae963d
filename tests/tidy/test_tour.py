"""The examples in the README, the two tours and the workers guide must print the documented output."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import pytest

from tests.support.soak import soak_after
from tests.tidy.doc_runner import DocRunner, Step, normalized, steps
from tests.tidy.repository import read

#: Document → its text and the number of node starts in it.
TOURS: Final = {
    "README.md": (read("README.md").split("\n## A first program\n")[1].split("\n## ")[0], 1),
    "docs/first-steps.md": (read("docs/first-steps.md"), 2),
    "docs/cli.md": (read("docs/cli.md"), 1),
}


@pytest.mark.long
@pytest.mark.parametrize("name", soak_after(1, TOURS))
def test_examples_print_the_documented_output(name: str, tmp_path: Path) -> None:
    runner = DocRunner(tmp_path)
    try:
        for step in steps(TOURS[name][0]):
            printed = runner.run(step)
            assert normalized(printed) == normalized(step.output), f"{step.body}{printed}"
    finally:
        runner.close()


@pytest.mark.soak
def test_the_first_worker_prints_the_documented_output(tmp_path: Path) -> None:
    module, *others = steps(read("docs/workers.md"))
    (tmp_path / "app.py").write_text(module.body)
    commands = [step for step in others if step.language == "sh"]
    assert commands
    runner = DocRunner(tmp_path)
    try:
        runner.run(Step("sh", "chronos-node --data-dir data", ""))
        for step in commands:
            assert normalized(runner.run(step)) == normalized(step.output)
    finally:
        runner.close()


@pytest.mark.parametrize("name", TOURS)
def test_the_parser_finds_all_example_blocks(name: str) -> None:
    text, nodes = TOURS[name]
    taken = list(steps(text))
    assert {step.language for step in taken} == {"sh", "python"}
    assert sum(step.starts_node for step in taken) == nodes
    assert all(step.output for step in taken if step.language == "sh" and not step.starts_node)
