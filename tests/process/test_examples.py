"""Run the programs in docs/examples and the code in the guides against a real node."""

import importlib
import sys
from pathlib import Path
from typing import Final

import pytest
import trio

from chronosdb.client import Delivery
from tests.process.conftest import StartNode
from tests.tidy.doc_runner import run_page
from tests.tidy.repository import ROOT

pytestmark = pytest.mark.long

EXAMPLES: Final = ROOT / "docs/examples"
#: The last line that each program prints.
LAST_WORDS: Final = {
    "asyncio_service.py": "19 payments captured",
    "sql_inbox.py": "balance 60",
    "threads.py": "40 calls succeeded",
    "trio_worker.py": "barber: Tomorrow at noon.",
}


#: A module for `chronos worker`, which tests/client/worker/test_recurring_timers.py runs.
PROGRAMS: Final = sorted(set(EXAMPLES.glob("*.py")) - {EXAMPLES / "recurring_timers.py"})


@pytest.mark.parametrize("path", PROGRAMS, ids=lambda path: path.stem)
@pytest.mark.soak
async def test_an_example_finishes_without_warnings(path: Path, start_node: StartNode) -> None:
    node = await start_node()
    with trio.fail_after(20):
        done = await trio.run_process(
            [sys.executable, "-W", "error", str(path), node.address],
            capture_stdout=True,
            capture_stderr=True,
            check=False,
        )
    assert not done.stderr, done.stderr.decode()
    assert done.returncode == 0
    assert done.stdout.decode().splitlines()[-1] == LAST_WORDS[path.name]


@pytest.mark.soak
async def test_the_worker_example_retries_every_failed_reminder(
    start_node: StartNode, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.syspath_prepend(EXAMPLES)
    worker = importlib.import_module("trio_worker")
    send = worker.send

    async def send_at_last(event: Delivery) -> None:
        if event.attempt == 1:
            raise OSError("the line is dead")
        await send(event)

    monkeypatch.setattr(worker, "send", send_at_last)
    node = await start_node()
    with trio.fail_after(20):
        await worker.main(node.address)
    assert capsys.readouterr().out.splitlines()[-1] == LAST_WORDS["trio_worker.py"]


@pytest.mark.parametrize("path", sorted(EXAMPLES.glob("*.py")), ids=lambda path: path.stem)
def test_an_example_fits_on_a_page(path: Path) -> None:
    assert path.read_text().count("\n") < 60


GUIDES: Final = (
    "clients",
    "publishing",
    "pending",
    "consuming",
    "retries",
    "schedules",
    "throttling",
)


@pytest.mark.parametrize(
    "pages", [GUIDES, ("transactions", "jobs")], ids=["guides", "transactions"]
)
async def test_the_code_in_the_guides_runs(pages: tuple[str, ...], start_node: StartNode) -> None:
    """The code blocks run in order against one node.

    A page's blocks that use await share a namespace. Every other block is a separate program.
    A block must print the output that the page shows after it.
    """
    node = await start_node()
    for page in pages:
        await run_page(f"docs/{page}.md", node.address)
