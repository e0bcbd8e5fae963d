"""Length validation for the integer columns of a response."""

from typing import Final, Literal

from chronosdb.wire.errors import ProtocolError

_ITEM_BYTES: Final = {"q": 8, "H": 2, "B": 1}


def checked_column(
    name: str, raw: memoryview, count: int, kind: Literal["q", "H", "B"] = "q"
) -> memoryview[int]:
    """Check the length of an integer array in a response, and return a typed view of it.

    The array must have `count` items. Their type is int64 ("q"), uint16 ("H") or uint8 ("B").

    Raises:
        ProtocolError: the column has the wrong length.
    """
    expected = _ITEM_BYTES[kind] * count
    if len(raw) != expected:
        raise ProtocolError(
            f"malformed response: column {name} has {len(raw)} bytes, not {expected}"
        )
    return raw.cast("B").cast(kind)
