"""The clients that OpenAPI Generator makes, with the manual's commands, run the main job."""

import os
import shlex
import shutil
import sys
from functools import partial
from pathlib import Path

import pytest

from tests.process.http_support import ROOT, block, client, needs, run, serving
from tests.process.typescript.toolchain import MODULES, needs_node

pytestmark = [pytest.mark.long, needs(shutil.which("java"), "needs Java")]

TSC = MODULES / "typescript/bin/tsc"
#: The generator, its example, and the commands that build and run that.
GO = "go", "generated_client.go", ["go", "mod", "init", "example"], ["go", "run", "."]
TYPESCRIPT = (
    "typescript-fetch",
    "generated_client.ts",
    [
        *("node", TSC, "--strict", "--skipLibCheck", "--module", "node16", "--types", "node"),
        *("--typeRoots", MODULES / "@types", "generated_client.ts"),
    ],
    ["node", "generated_client.js"],
)
ENVIRONMENT = os.environ | {
    "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
    "JAVA_OPTS": "-XX:TieredStopAtLevel=1",
    "CGO_ENABLED": "0",
    "GOPROXY": "off",
    "no_proxy": "*",
}


@pytest.mark.parametrize(
    ("generator", "example", "build", "start"),
    [
        pytest.param(*GO, marks=needs(shutil.which("go"), "needs Go"), id="go"),
        pytest.param(*TYPESCRIPT, marks=needs_node, id="typescript"),
    ],
)
async def test_a_generated_client_runs_the_main_job(generator, example, build, start, tmp_path):
    project = tmp_path / "project"
    project.mkdir()
    shutil.copy(ROOT / "docs/examples" / example, project)
    in_project = partial(run, cwd=project, env=ENVIRONMENT)
    async with serving(tmp_path, 1) as node, client(node.http) as http:
        guide = block("docs/http.md", "sh", "plain=true").replace("localhost:8080", node.http)
        download, *commands = map(shlex.split, guide.splitlines())
        for command in (download, next(one for one in commands if generator in one), build):
            await in_project(*command)
        printed = await in_project(*start, f"http://{node.http}")
        soon, later, group = [
            (await http.get(f"/topics/parcels/{path}")).json()
            for path in ("events/soon", "events/later", "groups")
        ]
    assert printed == f'{{"parcel":7}} Oslo 2.5 {soon["schedule_ts"]}\ncancelled\n'
    assert soon["meta"] == {"city": "Oslo", "kg": 2.5, "urgent": True}
    assert later["state"] == "cancelled"
    assert [(one["name"], one["lag"]) for one in group["groups"]] == [("couriers", 0)]
