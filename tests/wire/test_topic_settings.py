"""The table of topic settings agrees with the parser and the manual."""

import re

import pytest

from chronosdb.common.arguments import check_setting
from chronosdb.raft import TOPIC_SETTINGS
from chronosdb.raft.machine.settings import settings_problem
from chronosdb.wire.topic_settings import ALL
from tests.tidy.repository import read


@pytest.mark.parametrize("name", ALL)
def test_an_example_is_a_valid_value(name):
    assert settings_problem({name: check_setting(name, ALL[name].example)}, TOPIC_SETTINGS) is None


def test_the_guide_lists_every_setting():
    section = read("docs/operations.md").split("\n## Topic settings\n")[1].split("\n## ")[0]
    first_cells = " ".join(re.findall(r"^\|([^|]+)", section, re.MULTILINE))
    assert set(re.findall(r"`(\w+)`", first_cells)) == set(ALL)
