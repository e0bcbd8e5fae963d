"""mypy and pyright find each planted mistake in a user's program, and nothing else."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent
PYRIGHT = HERE / "node_modules/.bin/pyright"
CHECKERS = {
    "mypy": [sys.executable, "-m", "mypy", "--strict"],
    "pyright": [PYRIGHT, "--pythonpath", sys.executable],
}


@pytest.mark.long
@pytest.mark.parametrize("checker", CHECKERS)
def test_the_planted_mistakes_are_found(tmp_path, checker):
    if checker == "pyright" and not PYRIGHT.exists():
        pytest.skip("needs `npm install` in tests/tasks")
    program = Path(shutil.copy(HERE / "typed_program.py", tmp_path))
    command = [*CHECKERS[checker], program]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    found = re.findall(r"typed_program\.py:(\d+)\S* (?:- )?error", done.stdout)
    lines = enumerate(program.read_text().splitlines(), 1)
    assert set(map(int, found)) == {n for n, line in lines if line.endswith("# wrong")}, done.stdout
