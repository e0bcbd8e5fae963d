"""For generated types and values: each is refused, or arrives unchanged (I46)."""

import dataclasses
import datetime as dt
import enum
import uuid
from decimal import Decimal
from itertools import count
from random import Random
from typing import Annotated, Any, Literal, NamedTuple, Union

import msgspec
import pydantic
import pytest
from pydantic import Field
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict

from chronosdb.client import InvalidArgument
from tests.support.soak import soak_after
from tests.tasks.sent_values import described, received, task_of


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Case(NamedTuple):
    kind: Any
    value: Any


KEYS = [
    (str, ["z", "a", "zoë"]),
    (int, [10, 2, -1]),
    (dt.date, [dt.date(2031, 1, 1), dt.date(2030, 1, 31)]),
    (uuid.UUID, [uuid.UUID(int=9), uuid.UUID(int=5)]),
    (Color, list(Color)),
]
LEAVES = [
    *KEYS,
    (bool, [True, False]),
    (float, [0.1, 1e300]),
    (bytes, [b"%PDF", b""]),
    (Decimal, [Decimal("9.90")]),
    (dt.datetime, [dt.datetime(2041, 1, 5, 9, tzinfo=dt.UTC)]),
    (pydantic.PositiveInt, [990]),
    (Any, [None, 1, "a", [1.5, {"b": 1, "a": True}]]),
]
#: JSON cannot carry these.
LOSSY_LEAVES = [
    (Any, [(1, 2), dt.date(2030, 1, 31), {1: 2}, Color.RED]),
    (float, [float("inf")]),
    (Annotated[int, pydantic.BeforeValidator(lambda euros: euros * 100)], [19]),
]


class Generator:
    """Makes a type and a value. `is_ordinary` stays true unless a refusal would be right."""

    def __init__(self, seed):
        self.rng = Random(seed)
        self.names = (f"Class{n}" for n in count())
        self.is_ordinary = True
        self.used = set()

    def is_odd(self):
        is_odd = self.rng.random() < 0.06
        self.is_ordinary &= not is_odd
        return is_odd

    def any(self, depth, in_model=False):
        if not depth:
            kind, values = self.rng.choice(LOSSY_LEAVES if self.is_odd() else LEAVES)
            return Case(kind, self.rng.choice(values))
        makers = [self.collection, self.dataclass, self.typed_dict, self.model, self.model]
        makers += [self.union] if in_model else [self.union, self.struct]
        make = self.rng.choice(makers)
        self.used.add(make)
        # Only msgspec decodes a Struct, and only pydantic a union of models.
        self.is_ordinary &= not self.used >= {self.struct, self.union}
        return make(depth, in_model)

    def collection(self, depth, in_model):
        kind, value = self.any(depth - 1, in_model)
        key, keys = self.rng.choice(KEYS)
        return self.rng.choice(
            [
                Case(list[kind], [value, value]),
                Case(dict[key, kind], dict.fromkeys(keys, value)),
                Case(tuple[set[key], kind], (set(keys), value)),
                Case(tuple[kind, ...], (value,)),
            ]
        )

    def fields(self, depth, in_model):
        names = self.rng.sample(["dry_run", "cents", "ref_id"], self.rng.randint(1, 3))
        return {name: self.any(self.rng.randrange(depth), in_model) for name in names}

    def record(self, define, depth, in_model):
        fields = self.fields(depth, in_model)
        cls = define(next(self.names), [(name, one.kind) for name, one in fields.items()])
        if not issubclass(cls, dict) and self.is_odd():
            return Case(cls, type("Child", (cls,), {})(*[one.value for one in fields.values()]))
        return Case(cls, cls(**{name: one.value for name, one in reversed(fields.items())}))

    def dataclass(self, depth, in_model):
        return self.record(dataclasses.make_dataclass, depth, in_model)

    def typed_dict(self, depth, in_model):
        return self.record(lambda name, fields: TypedDict(name, dict(fields)), depth, in_model)

    def struct(self, depth, _in_model):
        options = self.rng.choice([{}, {"rename": "camel"}, {"array_like": True}, {"tag": True}])
        return self.record(lambda *given: msgspec.defstruct(*given, **options), depth, False)

    def model(self, depth, _in_model):
        declared = {}
        given = {}
        for name, (kind, value) in self.fields(depth, True).items():
            alias = self.rng.choice(["alias", "validation_alias", "serialization_alias", "title"])
            declared[name] = Union[kind, None], Field(None, **{alias: name.upper()})  # noqa: UP007
            if self.rng.random() < 0.7:
                given[name] = value
        config = self.rng.choice([{}, {"alias_generator": to_camel}, {"extra": "forbid"}])
        cls = pydantic.create_model(next(self.names), __config__=config, **declared)
        built = pydantic.create_model("Child", __base__=cls) if self.is_odd() else cls
        value = built.model_construct()
        for name, part in given.items():
            setattr(value, name, part)
        return Case(cls, value)

    def union(self, depth, _in_model):
        kind, value = self.any(depth - 1, True)
        is_tagged = not self.is_odd()
        tags = [{"kind": (Literal[tag], ...)} if is_tagged else {} for tag in "ab"]
        one, other = (pydantic.create_model(next(self.names), it=(kind, ...), **t) for t in tags)
        return Case(
            one | other, other.model_construct(it=value, **{"kind": "b"} if is_tagged else {})
        )


def arrives(seed):
    """Check one case, and return whether it was accepted."""
    generator = Generator(seed)
    kind, value = generator.any(1 + seed % 3)
    try:
        got = received(kind, value)
    except TypeError, InvalidArgument:
        if generator.is_ordinary:
            raise
        return False
    assert described(got) == described(value), seed
    return True


@pytest.mark.long
@pytest.mark.parametrize("first", soak_after(1, range(0, 3000, 200)))
def test_a_value_is_refused_or_arrives_unchanged(first):
    assert 100 < sum(map(arrives, range(first, first + 200))) < 200


class Head(pydantic.BaseModel):
    """msgspec cannot write this, so the result's sets are sorted."""


def returned(kinds, values):
    """Return the items of a tuple as its caller gets them, if a model comes before them."""
    signature = task_of(int, tuple[Head, *kinds]).signature
    return signature.result(signature.storable((Head(), *values)).text)[1:]


def is_independent(seed):
    """Check a result that has one value twice: under its type, and under `Any`."""
    kind, value = Generator(seed).any(1 + seed % 3)
    try:
        apart = returned([kind], [value]) + returned([Any], [value])
    except TypeError, ValueError:
        return False
    assert described(returned([kind, Any], [value, value])) == described(apart), seed
    return True


@pytest.mark.long
@pytest.mark.parametrize("first", soak_after(1, range(0, 3000, 200)))
def test_the_parts_of_a_result_arrive_as_each_would_alone(first):
    assert sum(map(is_independent, range(first, first + 200))) > 100
