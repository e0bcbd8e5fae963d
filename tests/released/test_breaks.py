"""What the check of releases leaves out: listed breaks, names that the manual lacks, other shares."""

import pytest

from tests.released import breaks, manual
from tests.released.__main__ import layouts_in
from tests.released.breaks import Break
from tests.released.compare import HAS
from tests.support.releases import PREVIOUS
from tests.tidy.repository import ROOT, read

RELEASE = ROOT / "tests/released" / PREVIOUS
STEP = read("CHANGELOG.md").split("\n## ")[1].partition("\n")[0]
GONE = "python: client.Old is gone"


@pytest.fixture
def entries(monkeypatch):
    found = {}
    monkeypatch.setattr(breaks, "listed", lambda: found)
    monkeypatch.setattr(breaks, "met", set())
    return found


def test_each_listed_break_has_its_step_in_the_changelog():
    assert breaks.faults(RELEASE, [], set()) == []


def test_only_a_listed_difference_passes(entries):
    entries["old"] = Break(STEP, surface=(GONE,))
    assert breaks.unlisted([GONE, "another"]) == ["another"]
    assert breaks.faults(RELEASE, ["surface"], breaks.met) == []


def test_an_entry_that_no_longer_differs_fails_if_its_part_has_run(entries):
    entries["old"] = Break(STEP, surface=(GONE,))
    assert breaks.faults(RELEASE, ["surface"], set()) == [f"old no longer differs: {GONE}"]
    assert breaks.faults(RELEASE, ["data"], set()) == []


@pytest.mark.parametrize("step", ["", "Nobody has written this.", "with protocol 2 and log format"])
def test_a_step_must_be_in_the_newest_version_of_the_changelog(entries, step):
    entries["old"] = Break(step, surface=(GONE,))
    [fault] = breaks.faults(RELEASE, [], set())
    assert "lacks the step" in fault


def test_an_edit_changes_the_program_and_must_find_its_text(entries):
    entries["old"] = Break(STEP, edits=(("import ", "use "), ("no such text", "")))
    assert "import " not in breaks.upgraded(RELEASE / "program.py")
    assert breaks.faults(RELEASE, [], set()) == ["old: no program has no such text"]


def test_only_the_names_of_the_manual_are_recorded():
    sections = {
        "python": {"client.Job": {HAS: ["state", "inner", "__await__"]}, "client.Job.hook": {}},
        "commands": {"chronos get": {"--wait": {}, "--wait-hidden": {}, "argument 1": {}}},
    }
    assert manual.shown(sections, "A client's Job has a state. Use `get --wait`.") == {
        "python": {"client.Job": {HAS: ["state", "__await__"]}},
        "commands": {"chronos get": {"--wait": {}, "argument 1": {}}},
    }


def test_each_share_opens_the_last_release_and_consecutive_ones_open_all():
    shares = [set(layouts_in(RELEASE, share, 3)) for share in (7, 8, 9)]
    assert set.union(*shares) == set(RELEASE.parent.glob("*/data/*.json"))
    assert set.intersection(*shares) == set(RELEASE.glob("data/*.json"))
