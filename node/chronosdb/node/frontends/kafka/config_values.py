"""The text of Kafka's config values, and the integers that topic settings hold for them."""

import re
from collections.abc import Callable
from typing import Final, NamedTuple

from chronosdb.common.retention import CLEANUP, cleanup_number
from chronosdb.raft.limits import INTEGER_MAX
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.text import quoted

#: Kafka's `ConfigType` codes.
BOOLEAN_TYPE = 1
STRING_TYPE = 2
LONG_TYPE = 5
DOUBLE_TYPE = 6
LIST_TYPE = 7
LONG_MAX: Final = str(2**63 - 1)
_BILLION: Final = 10**9


class Format(NamedTuple):
    """A kind of value. `parse` raises InvalidArgument."""

    config_type: int
    parse: Callable[[str], int]
    show: Callable[[int], str]


def choice(*names: str, config_type: int = STRING_TYPE) -> Format:
    """Return the format that stores one of `names` as its index."""
    numbers = {name.lower(): number for number, name in enumerate(names)}

    def parse(text: str) -> int:
        if text.lower() not in numbers:
            raise InvalidArgument(f"must be {' or '.join(names)}, not {quoted(text)}")
        return numbers[text.lower()]

    return Format(config_type, parse, lambda number: names[number % len(names)])


def _long(text: str) -> int:
    """Parse a number. The largest that a setting holds stands for Long.MAX_VALUE."""
    if not re.fullmatch(r"-?[0-9]{1,19}", text):
        raise InvalidArgument(f"must be a whole number, not {quoted(text)}")
    return min(int(text), INTEGER_MAX)


def _limit(text: str) -> int:
    """Parse a limit, where a setting has 0 for Kafka's -1 or Long.MAX_VALUE."""
    number = _long(text)
    return 0 if number in {-1, INTEGER_MAX} else number or 1


def _ratio(text: str) -> int:
    is_number = re.fullmatch(r"([0-9]{1,9}\.?[0-9]{0,20}|\.[0-9]{1,20})([eE]-?[0-9]{1,2})?", text)
    if not is_number or float(text) > 1:
        raise InvalidArgument(f"must be a number from 0 to 1, not {quoted(text)}")
    return round(float(text) * _BILLION)


LONG: Final = Format(LONG_TYPE, _long, lambda n: LONG_MAX if n == INTEGER_MAX else str(int(n)))
LIMIT: Final = Format(LONG_TYPE, _limit, lambda number: str(number or -1))
RATIO: Final = Format(DOUBLE_TYPE, _ratio, lambda number: str(number / _BILLION))
BOOLEAN: Final = choice("false", "true", config_type=BOOLEAN_TYPE)
POLICY: Final = Format(LIST_TYPE, cleanup_number, CLEANUP.__getitem__)
