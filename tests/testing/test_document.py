"""The examples of docs/testing.md pass under plain pytest in an empty directory."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/testing.md").read_text()
#: Django's example needs a project, and runs in tests/contrib/test_page.py.
BLOCKS = re.findall(r"^```python\n(?!from django)(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)


@pytest.mark.soak
def test_the_examples_pass(tmp_path):
    for number, block in enumerate(BLOCKS):
        (tmp_path / f"test_example_{number}.py").write_text(block)
    scripts = Path(sys.executable).parent
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "pytest",
            "-q",
            "-p",
            "no:cacheprovider",
            "--rootdir",
            str(tmp_path),
        ],
        cwd=tmp_path,
        env=os.environ | {"PATH": f"{scripts}:{os.environ['PATH']}"},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stdout
    assert f"{len(BLOCKS)} passed" in done.stdout


@pytest.mark.long
def test_loading_the_plugin_does_not_import_the_node():
    program = (
        "import sys, chronosdb.testing.pytest_plugin;"
        "print([n for n in sys.modules if n.startswith('chronosdb.') and 'testing' not in n])"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )
    assert done.stdout.strip() == "[]"
