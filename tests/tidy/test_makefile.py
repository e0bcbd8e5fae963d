"""The Makefile works with GNU make 3.81, which macOS has."""

import re

from tests.tidy.repository import read

#: What GNU make's NEWS lists as new in 3.82 and later. Older versions ignore much of it in silence.
NEWER = re.compile(
    r"MAKE_TERM(OUT|ERR)|MAKE_HOST|GNUMAKEFLAGS"
    r"|\.(ONESHELL|SHELLFLAGS|RECIPEPREFIX|SHELLSTATUS|EXTRA_PREREQS|WAIT|NOTINTERMEDIATE)\b"
    r"|\$[({](file|let|intcmp|guile) "
    r"|^(undefine|load|private) |^define \S+ *[:+?]?=|^[^\t#\n][^=\n]*(!|::|:::)=|^[^\t#\n]*&:",
    re.MULTILINE,
)


def test_the_makefile_uses_nothing_newer_than_make_3_81():
    assert [found[0] for found in NEWER.finditer(read("Makefile"))] == []
