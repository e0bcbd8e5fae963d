"""The code in docs/workers.md."""

import pytest

from tests.tidy.doc_runner import steps
from tests.tidy.repository import read


@pytest.mark.long
def test_the_guide_passes_its_own_test(chronos_node) -> None:
    names = {"__name__": __name__}
    for step in steps(read("docs/workers.md")):
        if step.language == "python":
            exec(compile(step.body, "docs/workers.md", "exec", dont_inherit=True), names)
    names["test_an_order_gets_a_receipt"](chronos_node)
