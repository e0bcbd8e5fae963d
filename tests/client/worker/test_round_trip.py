"""`json=` and a handler's decoder are inverses, for generated types that mix all libraries."""

import dataclasses
import datetime as dt
import typing
import uuid
import warnings
from decimal import Decimal
from itertools import count
from random import Random
from typing import Annotated, Any, NamedTuple

import msgspec
import pydantic
import pytest
import typing_extensions
from annotated_types import MinLen

from chronosdb.common.json_payload import payload_of
from chronosdb.common.values.decoding import decoder
from tests.support.soak import soak_after


class Even:
    """A constraint of the application's own."""

    def __get_pydantic_core_schema__(self, source, handler):
        return handler(source) | {"multiple_of": 2}


#: Each type, a valid value, and one that breaks a constraint.
LEAVES = [
    (int, 7, None),
    (str, "zoë", None),
    (bytes, b"%PDF-1.7", None),
    (dt.datetime, dt.datetime(2041, 1, 5, 9, tzinfo=dt.UTC), None),
    (dt.timedelta, dt.timedelta(days=2, seconds=3), None),
    (uuid.UUID, uuid.UUID(int=5), None),
    (Decimal, Decimal("9.90"), None),
    (pydantic.PositiveInt, 990, -1),
    (Annotated[str, pydantic.StringConstraints(max_length=3)], "abc", "abcd"),
    (Annotated[bytes, MinLen(5)], b"abcde", b"abcd"),
    (Annotated[int, Even()], 2, 3),
    (Annotated[list[int], MinLen(1)], [1], []),
    (pydantic.HttpUrl, pydantic.TypeAdapter(pydantic.HttpUrl).validate_python("http://a.b"), None),
]
#: These have no meaning inside a model: it stores bytes as text, and ignores msgspec.
OUTSIDE_MODELS = [
    (bytes, b"\xff\xfe\x00", None),
    (pydantic.Base64Bytes, b"\xff\xfe\x00", None),
    (pydantic.Base64Bytes, b"AB12CD34", None),
    (pydantic.Base64UrlBytes, b"\xfb\xff\xfe", None),
    (Annotated[int, msgspec.Meta(lt=10)], 9, 10),
]


class Generator:
    """Makes a type, a valid value, and if the type has a constraint, a value that breaks one."""

    def __init__(self, seed):
        self.rng = Random(seed)
        self.names = (f"Class{n}" for n in count())

    def any(self, depth, in_model=False):
        if not depth:
            return self.rng.choice(LEAVES if in_model else LEAVES + OUTSIDE_MODELS)
        makers = [self.collection, self.dataclass, self.dataclass, self.typed_dict, self.model]
        if not in_model:
            makers += [self.struct, self.pydantic_dataclass, self.named_tuple]
        return self.rng.choice(makers)(depth, in_model)

    def collection(self, depth, in_model):
        kind, good, bad = self.any(depth - 1, in_model)
        outer, wrap = self.rng.choice(
            [
                (list[kind], lambda v: [v]),
                (dict[str, kind], lambda v: {"k": v}),
                (tuple[int, kind], lambda v: (1, v)),
                (typing.Optional[kind], lambda v: v),  # noqa: UP045 - `|` refuses some types
            ]
        )
        return outer, wrap(good), None if bad is None else wrap(bad)

    def record(self, depth, in_model, define, build=lambda cls, values: cls(**values)):
        depths = [self.rng.randrange(depth) for _ in range(self.rng.randint(1, 3))]
        fields = {f"f{n}": self.any(one, in_model) for n, one in enumerate(depths)}
        cls = define(next(self.names), {name: field[0] for name, field in fields.items()})
        good = {name: field[1] for name, field in fields.items()}
        broken = [name for name, field in fields.items() if field[2] is not None]
        name = self.rng.choice(broken) if broken else None
        return cls, build(cls, good), name and build(cls, good | {name: fields[name][2]})

    def dataclass(self, depth, in_model):
        frozen = self.rng.random() < 0.5
        return self.record(
            depth, in_model, lambda n, f: dataclasses.make_dataclass(n, f.items(), frozen=frozen)
        )

    def typed_dict(self, depth, in_model):
        module = typing_extensions if in_model else self.rng.choice([typing, typing_extensions])
        return self.record(depth, in_model, module.TypedDict)

    def struct(self, depth, _in_model):
        options = self.rng.choice([{}, {"rename": "upper"}, {"array_like": True, "frozen": True}])
        return self.record(depth, False, lambda n, f: msgspec.defstruct(n, f.items(), **options))

    def named_tuple(self, depth, _in_model):
        return self.record(depth, False, lambda n, f: NamedTuple(n, list(f.items())))

    def model(self, depth, _in_model):
        def define(name, fields):
            return pydantic.create_model(name, **{k: (kind, ...) for k, kind in fields.items()})

        return self.record(depth, True, define, lambda cls, values: cls.model_construct(**values))

    def pydantic_dataclass(self, depth, _in_model):
        def define(name, fields):
            return pydantic.dataclasses.dataclass(type(name, (), {"__annotations__": fields}))

        def unvalidated(cls, values):
            value = object.__new__(cls)
            vars(value).update(values)
            return value

        # Only its own fields can be any leaf: pydantic must know the classes inside it.
        return self.record(depth, depth > 1, define, unvalidated)


@pytest.mark.long
@pytest.mark.parametrize("first", soak_after(3, range(0, 500, 100)))
def test_a_handler_gets_what_was_published_unless_it_breaks_a_constraint(first):
    for seed in range(first, first + 100):
        kind, good, bad = Generator(seed).any(1 + seed % 3)
        decode = decoder(list[kind], "x")
        assert decode(payload_of(None, [good])) == [good], seed
        if bad is not None:
            with pytest.raises((ValueError, msgspec.DecodeError)):
                assert not decode(payload_of(None, [bad])), seed


class Box[T](msgspec.Struct):
    items: list[T]
    inner: Box[T] | None = None


@dataclasses.dataclass
class Defaults:
    cents: int = pydantic.Field(gt=0)
    tries: int = pydantic.Field(3, lt=5)


class Linked(msgspec.Struct):
    url: pydantic.HttpUrl
    name: Annotated[str, pydantic.AfterValidator(str.upper)]
    defaults: Defaults


def test_a_generic_and_recursive_struct_has_its_constraints():
    decode = decoder(Box[pydantic.PositiveInt], "x")
    assert decode(b'{"items": [1], "inner": {"items": [2]}}') == Box([1], Box([2]))
    with pytest.raises(ValueError, match="inner: items: 0"):
        decode(b'{"items": [1], "inner": {"items": [-2]}}')


def test_validators_and_field_defaults_apply_inside_a_struct():
    decode = decoder(Linked, "x")
    form = b'{"url": "http://a.b", "name": "x", "defaults": %b}'
    assert decode(form % b'{"cents": 1}') == Linked(
        pydantic.HttpUrl("http://a.b"), "X", Defaults(1, 3)
    )
    for wrong in (b"{}", b'{"cents": 0}', b'{"cents": 1, "tries": 5}'):
        with pytest.raises(ValueError, match="defaults: "):
            decode(form % wrong)


def test_a_rule_that_cannot_be_enforced_is_a_warning():
    class Renamed(msgspec.Struct):
        cents: Annotated[Any, pydantic.Field(alias="amount")]

    with pytest.warns(UserWarning, match="parameter p, so this is not enforced: a field's alias"):
        decode = decoder(Renamed, "parameter p")
    with warnings.catch_warnings(action="error"):
        assert decode(b'{"cents": 5}') == Renamed(5)
