"""Each mutant applies to the current source and names a guarantee and an existing test."""

from pathlib import Path

import pytest

from tests.mutants.table import GUARANTEES, ROOT, Mutant, TableError, all_mutants
from tests.mutants.trial import Verdict, copy_of, try_control, try_mutant, verdict_of

MUTANTS = all_mutants()


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_each_mutant_applies_to_the_current_source(mutant: Mutant) -> None:
    mutant.mutated(ROOT)
    paths = [argument.partition("::")[0] for argument in mutant.selection]
    named = [path for path in paths if path.startswith("tests/")]
    assert named
    assert [path for path in named if not (ROOT / path).exists()] == []


def test_every_guarantee_has_a_mutant() -> None:
    assert GUARANTEES - {mutant.promise for mutant in MUTANTS} == set()


ROW = {
    "bug": "…",
    "promise": "I1",
    "file": "wal/chronosdb/wal/log.py",
    "old": "def open(",
    "new": "def opened(",
    "check": "tests/wal/test_log.py",
    "budget_s": 5,
}


@pytest.mark.parametrize(
    ("change", "says"),
    [
        ({"promise": "I99"}, "is not a known guarantee"),
        ({"promise": "docs/design.md"}, "is not a known guarantee or page"),
        ({"file": "tests/conftest.py"}, "not a product file"),
        ({"file": "wal/chronosdb/wal/logs.py"}, "does not exist"),
        ({"budget_s": 3600}, "budget_s must be"),
        ({"why": "…"}, "expected the fields"),
        ({"old": "nowhere to be found"}, "occurs 0 times in"),
        ({"old": "self"}, "times in"),
        ({"new": "def open("}, "are identical"),
        ({"new": "def open(("}, "is not valid Python"),
    ],
    ids=lambda value: next(iter(value)) if isinstance(value, dict) else value,
)
def test_an_invalid_row_is_rejected(change: dict[str, object], says: str) -> None:
    with pytest.raises(TableError, match=says):
        Mutant.of_row("one", ROW | change).mutated(ROOT)


def test_only_a_failed_test_catches_a_mutant() -> None:
    codes = [pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED]
    assert [verdict_of(code) for code in codes] == [Verdict.SURVIVED, Verdict.CAUGHT]
    others = set(pytest.ExitCode) - set(codes)
    assert {verdict_of(code) for code in others} == {Verdict.BROKEN}


@pytest.mark.soak
def test_a_trial_catches_its_mutant_without_changing_the_checkout(
    tmp_path: Path,
) -> None:
    mutant = next(mutant for mutant in MUTANTS if mutant.name == "checksum_not_checked")
    before = (ROOT / mutant.file).read_text()
    copy_of(ROOT, tmp_path)
    trial = try_mutant(tmp_path, mutant)
    assert trial.verdict == Verdict.CAUGHT
    assert trial.by.partition("::")[0] == mutant.check
    assert try_control(tmp_path, mutant.selection).verdict is Verdict.SURVIVED
    assert (ROOT / mutant.file).read_text() == before
