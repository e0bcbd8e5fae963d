"""The examples in the README, the two tours and the workers guide must print the documented output."""

from contextlib import closing
from pathlib import Path
from typing import Final

import pytest
import trio

from tests.tidy.doc_runner import DocRunner, normalized, run_page, steps
from tests.tidy.repository import read

#: Document → the number of node starts in it.
TOURS: Final = {"docs/first-steps.md": 2, "docs/cli.md": 1}


def follow(runner, blocks):
    for step in blocks:
        printed = runner.run(step)
        assert normalized(printed) == normalized(step.output), f"{step.body}{printed}"


@pytest.mark.long
def test_a_newcomer_follows_the_first_pages_on_one_node(tmp_path: Path) -> None:
    task = next(step for step in steps(read("README.md")) if step.language == "python")
    start, *first_steps = steps(read("docs/first-steps.md"))
    assert f"`{start.body.strip()}`" in read("README.md")
    module, *workers = steps(read("docs/workers.md"))
    (tmp_path / "app.py").write_text(module.body)
    with closing(DocRunner(tmp_path)) as runner:
        follow(runner, [start, task, *first_steps])
        trio.run(run_page, "docs/publishing.md", runner.address)
        follow(runner, [step for step in workers if step.language == "sh"])


@pytest.mark.soak
def test_the_first_steps_can_be_repeated_without_their_cleanup(tmp_path: Path) -> None:
    start, *tour, cleanup = steps(read("docs/first-steps.md"))
    with closing(DocRunner(tmp_path)) as runner:
        follow(runner, [start, *tour])
        printed = "".join(runner.run(step) for step in [*tour, cleanup])
    assert printed.count("close auction 7") == 1


@pytest.mark.soak
def test_the_command_line_prints_the_documented_output(tmp_path: Path) -> None:
    with closing(DocRunner(tmp_path)) as runner:
        follow(runner, steps(read("docs/cli.md")))


@pytest.mark.parametrize("name", TOURS)
def test_the_parser_finds_all_example_blocks(name: str) -> None:
    taken = list(steps(read(name)))
    assert sum(step.starts_node for step in taken) == TOURS[name]
    assert all(step.output for step in taken if step.language == "sh" and not step.starts_node)
