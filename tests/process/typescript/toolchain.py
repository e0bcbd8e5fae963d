"""Node, and the development tools of the TypeScript client."""

import os
import shutil

import trio

from tests.process.http_support import needs, run
from tests.process.typescript.api_types import PACKAGE

MODULES = PACKAGE / "node_modules"
TSC = MODULES / "typescript/bin/tsc"

needs_node = needs(
    shutil.which("node") and MODULES.exists(),
    "needs Node and the client's tools: npm ci --prefix client/typescript",
)


async def tool(*command, cwd=PACKAGE, **variables):
    """Run a command that must succeed, and return its output."""
    with trio.fail_after(300):
        return await run(*command, cwd=cwd, env=os.environ | variables)


async def build(directory):
    """Compile the client and its tests into a directory. CI checks their types in its own step."""
    await tool("node", TSC, "--outDir", directory, "--noCheck", "--declaration", "false")
    return directory
