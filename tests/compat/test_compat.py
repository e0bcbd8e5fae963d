"""The parts of `make compat` and `make lowest` that decide what runs."""

from tests.compat.differences import differences
from tests.compat.lowest import TESTS, lowest
from tests.compat.selection import covers, is_in_share
from tests.compat.suites import SUITES
from tests.tidy.repository import pyproject


def test_consecutive_commits_run_each_test_once():
    for name in map(str, range(50)):
        assert sum(is_in_share(name, commit, 6) for commit in range(997, 1003)) == 1


def test_a_difference_covers_its_cases_but_no_longer_name():
    assert covers("a.py::test_b", "a.py::test_b[1]")
    assert covers("a.py", "a.py::test_b")
    assert not covers("a.py::test_b", "a.py::test_bc")


def test_each_difference_names_what_it_affects():
    assert all(entry.tests or entry.edits for suite in SUITES for entry in differences(suite))


def test_each_extra_of_the_product_has_a_lower_bound_and_tests():
    assert pyproject()["project"]["optional-dependencies"].keys() - TESTS == {
        "bench",
        "leveldb",
        "peers",
    }
    assert all(list(lowest(name)) for name in TESTS)
