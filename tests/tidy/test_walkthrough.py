"""The node's READMEs name functions that exist."""

import re

import pytest

from tests.tidy.repository import read


@pytest.mark.parametrize("page", ["node/README.md", "node/chronosdb/node/frontends/README.md"])
def test_each_step_names_its_function(page):
    steps = re.findall(r"\| `(\S+\.py)` \| `(\w+)\.(\w+)` \|", read(page))
    assert steps
    for path, owner, function in steps:
        source = read(f"node/chronosdb/node/{path}")
        assert re.search(rf"(?s)class {owner}\b.*    (async )?def {function}\(", source), (
            path,
            function,
        )
