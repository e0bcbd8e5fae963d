"""A runner for the shell and Python examples in a Markdown document."""

import ast
import inspect
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import redirect_stdout, suppress
from io import StringIO
from pathlib import Path
from typing import Any, Final, NamedTuple

import trio

from chronosdb.client import connect
from tests.tidy.repository import read

#: The only substitution: this address is replaced with the test node's actual address.
ADDRESS: Final = "127.0.0.1:9000"
ENVIRONMENT: Final = {"CHRONOS_LISTEN": "127.0.0.1:0", "CHRONOS_HTTP": "off"}
TIMEOUT_S: Final = 60
#: Output that varies between runs.
VOLATILE: Final = re.compile(
    r"""\d{4}-\d\d-\d\dT[\d:.]+Z     # times
    | \+?\b(?:\d+m\ )?[\d.]+m?s\b  # lateness, uptime
    | \b[\d.]+\ [KMGT]?i?B\b        # sizes
    | \d+%                          # how busy a node is
    | \b[0-9a-f]{8,}\b | \d{3,}     # random names, log positions
    | \d+(?=\ valid\ records)       # how records were grouped
    | (?<=already\ stored,\ )\w+    # a duplicate's state: a slow machine finds it fired
    """,
    re.VERBOSE,
)


class Step(NamedTuple):
    """A code block and its expected output: the `text` block after it, if any."""

    language: str
    body: str
    output: str

    @property
    def starts_node(self) -> bool:
        """Whether the step starts a node that keeps running during later steps."""
        return self.body.startswith("chronos-node ")


def steps(text: str) -> Iterator[Step]:
    """Yield the runnable blocks of a document in order."""
    blocks = re.findall(r"^```(\w+)\n(.*?)^```", text, re.MULTILINE | re.DOTALL)
    for (language, body), (after, printed) in zip(blocks, [*blocks[1:], ("", "")], strict=True):
        if language != "text":
            yield Step(language, body, printed if after == "text" else "")


class DocRunner:
    """A session that runs a document's steps in an empty directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._address = ADDRESS
        self._nodes: list[subprocess.Popen[str]] = []
        scripts = Path(sys.executable).parent
        self._environment = os.environ | ENVIRONMENT | {"PATH": f"{scripts}:{os.environ['PATH']}"}

    @property
    def address(self) -> str:
        """The address of the node that started last."""
        return self._address

    def run(self, step: Step) -> str:
        """Run one step and return its output. A node keeps running, and its output is ignored."""
        if step.starts_node:
            self._start_node(step.body)
            return ""
        shell = {"sh": ["bash", "-euo", "pipefail", "-c"], "python": [sys.executable, "-c"]}
        done = subprocess.run(
            [*shell[step.language], step.body.replace(ADDRESS, self._address)],
            cwd=self._directory,
            env=self._environment | {"CHRONOS_SERVER": self._address},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        assert done.returncode == 0, f"{step.body}{done.stdout}"
        return done.stdout

    def close(self) -> None:
        """Stop every node that still runs."""
        for node in self._nodes:
            with node:
                with suppress(ProcessLookupError):
                    node.terminate()
                node.wait(TIMEOUT_S)

    def _start_node(self, line: str) -> None:
        for before in self._nodes:
            before.wait(TIMEOUT_S)
        node = subprocess.Popen(
            shlex.split(line),
            cwd=self._directory,
            env=self._environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
        )
        self._nodes.append(node)
        assert node.stdout is not None
        _, ready_on, address = node.stdout.readline().partition("ready on ")
        assert ready_on, "the node did not start"
        self._address = address.strip()


def normalized(text: str) -> list[str]:
    """Split output into lines, masking the parts that vary between runs."""
    return [VOLATILE.sub("…", line).rstrip() for line in text.splitlines()]


async def run_page(page: str, address: str) -> None:
    """Run a guide's Python blocks in this process, with a client named `db`."""
    async with connect(address) as db:
        told: dict[str, Any] = {"db": db}
        for step in steps(read(page)):
            assert step.language == "python"
            code = compile(
                step.body.replace(ADDRESS, address),
                page,
                "exec",
                flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT,
            )
            with trio.fail_after(20), redirect_stdout(StringIO()) as printed:
                if code.co_flags & inspect.CO_COROUTINE:
                    await eval(code, told)
                else:
                    await trio.to_thread.run_sync(exec, code, {"__name__": "__main__"})
            if step.output:
                assert printed.getvalue() == step.output, (page, printed.getvalue(), step.output)
