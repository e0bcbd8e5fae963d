"""Display of user-supplied text."""

import pytest

from chronosdb.wire.text import printable


@pytest.mark.parametrize(
    "text", ["山田\u3000太郎", "10\xa0€", "می\u200cروم", "👩\u200d💻", "\U0001fae9"]
)
def test_ordinary_text_is_shown_as_written(text: str) -> None:
    assert printable(text) == text


def test_terminal_and_direction_controls_are_escaped() -> None:
    assert printable("\x1b[2J\n\x9b\u202e\ud800") == r"\x1b[2J\n\x9b\u202e\ud800"


def test_no_character_starts_a_new_line() -> None:
    assert len(printable("".join(map(chr, range(0x10000)))).splitlines()) == 1
