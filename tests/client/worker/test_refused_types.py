"""A type that cannot be decoded is refused with its place and a remedy."""

from dataclasses import dataclass

import pytest

from chronosdb.common.values.decoding import decoder
from chronosdb.tasks import Tasks

type Json = int | list[Json]


@dataclass
class Order:
    item: Undefined  # noqa: F821


def test_an_undefined_type_in_a_field_is_refused():
    with pytest.raises(TypeError, match=r"for x: name 'Undefined' .* before the handler"):
        decoder(Order, "x")


def takes(value: Json) -> None: ...


def returns() -> Json: ...


@pytest.mark.parametrize("function", [takes, returns])
def test_an_alias_that_refers_to_itself_is_refused(function):
    with pytest.raises(TypeError, match=f"{function.__name__}.* alias refers to itself"):
        Tasks("t").task(function)
