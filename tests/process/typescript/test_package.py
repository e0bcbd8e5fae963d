"""The TypeScript client: its own tests on real nodes, its types, and its installation."""

import json
import re
import shutil

import pytest

from chronosdb.client import connect
from tests.process.http_support import block, client, get_until, serving
from tests.process.typescript.api_types import PACKAGE, TYPES, generate
from tests.process.typescript.toolchain import MODULES, TSC, build, needs_node, tool
from tests.support.pki import Pki
from tests.tidy.repository import pyproject

MANIFEST = json.loads((PACKAGE / "package.json").read_text())
#: What the manual's program leaves to its reader. The topic also has an event that is due.
PRELUDE = """
const token = undefined;
let sent = () => {};
const wasSent = new Promise((resolve) => { sent = () => resolve(0); });
async function send(json = {}, id = "", attempt = 0) {
  console.log(JSON.stringify([json, id, attempt]));
  sent();
}
"""


def test_the_package_has_the_projects_version_and_no_dependency():
    assert MANIFEST["version"] == pyproject()["project"]["version"]
    assert [name for name in MANIFEST if "dependencies" in name.lower()] == ["devDependencies"]


@pytest.mark.long
@needs_node
def test_the_types_match_the_openapi_document():
    assert generate() == TYPES.read_bytes(), "the types are stale: run `make typescript-types`"


@pytest.mark.long
@needs_node
async def test_the_packages_tests_pass_on_real_nodes(tmp_path):
    pki = Pki(tmp_path / "pki")
    pki.client("app")
    async with (
        serving(tmp_path, 1) as plain,
        serving(pki.directory, 1, "--admin-token-file", pki.token_file, *pki.options) as secure,
    ):
        async with connect(secure.address, tls=pki.ca, token=pki.token) as db:
            await db.auth.create_user("app", certificate="app")
        tests = sorted((await build(tmp_path / "built")).glob("test/*.test.js"))
        said = await tool(
            "node",
            *("--test", "--test-reporter=tap"),
            "--test-concurrency=4",
            *tests,
            CHRONOS_TEST_URL=f"http://{plain.http}",
            CHRONOS_TEST_SECURE_URL=f"https://{secure.http}",
            CHRONOS_TEST_NATIVE=plain.address,
            CHRONOS_TEST_TOKEN=pki.token,
            CHRONOS_TEST_PKI=str(pki.directory),
        )
    assert int(re.search(r"^# pass (\d+)", said, re.MULTILINE)[1]) > len(tests)


async def install(tmp_path):
    """Pack a copy of the package, and install that in an empty project."""
    source = tmp_path / "source"
    project = tmp_path / "project"
    shutil.copytree(PACKAGE, source, ignore=shutil.ignore_patterns("node_modules", "dist"))
    (source / "node_modules").symlink_to(MODULES)
    await tool("npm", "pack", "--silent", "--pack-destination", tmp_path, cwd=source)
    project.mkdir()
    (project / "package.json").write_text("{}")
    [archive] = tmp_path.glob("*.tgz")
    await tool("npm", "install", "--offline", "--no-audit", "--no-fund", archive, cwd=project)
    return project


def programs(url):
    """Return the manual's first program as an ES module and as CommonJS, by file name."""
    text = block("docs/typescript.md", "ts", "createTopic")
    text = re.sub(r'"http://n1.*?"', f'"{url}"', text)
    first, _, rest = text.replace(
        "await worker.close", "await wasSent;\nawait worker.close"
    ).partition("\n")
    assert first == 'import { connect } from "chronosdb";'
    required = 'const { connect } = require("chronosdb");'
    wrapped = f"{PRELUDE}\nvoid (async () => {{{rest}}})();"
    typed = PRELUDE.replace("json = {}", "json: unknown")
    return {
        "main.mjs": first + PRELUDE + rest,
        "main.cjs": required + wrapped,
        "typed.mts": first + typed + rest,
        "typed.cts": first + wrapped.replace(PRELUDE, typed),
    }


@needs_node
@pytest.mark.soak
async def test_the_packed_package_runs_the_manuals_program_from_esm_and_commonjs(tmp_path):
    project = await install(tmp_path)
    assert [path.name for path in project.glob("node_modules/[!.]*")] == ["chronosdb"]
    async with serving(tmp_path, 1) as node, client(node.http) as http:
        for name, text in programs(f"http://{node.http}").items():
            (project / name).write_text(text)
        await http.put("/topics/reminders", json={"settings": {"max_attempts": 10}})
        for name in ("main.mjs", "main.cjs"):
            await http.post("/topics/reminders/events", json={"id": name, "json": [7]})
            assert json.loads(await tool("node", name, cwd=project)) == [[7], name, 1]
        await http.post("/topics/reminders/events", json={"id": "bundled", "json": [7]})
        assert "bundled" in await tool("node", "--conditions=module", "main.mjs", cwd=project)
        await get_until(http, "/topics/reminders/events/cart-7", lambda e: e["state"] == "pending")
    options = ("--strict", "--noEmit", "--module", "node16", "--target", "es2022")
    types = ("--typeRoots", MODULES / "@types", "--types", "node")
    await tool("node", TSC, *options, *types, "typed.mts", "typed.cts", cwd=project)
