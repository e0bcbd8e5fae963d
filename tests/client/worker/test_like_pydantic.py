"""For generated types and another service's JSON, a handler gets what pydantic itself would give."""

import dataclasses
import datetime as dt
import json
from base64 import b64encode
from collections.abc import Sequence
from decimal import Decimal
from itertools import count
from random import Random
from typing import Annotated, Any, NamedTuple, Optional

import pydantic
import pytest
from pydantic import AfterValidator, AliasChoices, BeforeValidator, Field
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict

from chronosdb.common.json_payload import payload_of
from chronosdb.common.values.decoding import decoder
from tests.support.soak import soak_after

#: Each type with JSON values, of which the last is invalid.
LEAVES = [
    (int, [7, "7", "seven"]),
    (bool, [True, "yes", 2]),
    (Decimal, ["9.90", "much"]),
    (dt.datetime, ["2041-01-05T09:00:00Z", 1_700_000_000, "soon"]),
    (dt.timedelta, ["PT5S", 90, "long"]),
    (pydantic.PositiveInt, [990, -1]),
    (pydantic.Base64Bytes, ["JVBERg==", "QUIxMkNEMzQ=", "//4A", "A"]),
    (pydantic.Base64UrlBytes, ["-__-", "A"]),
    (Annotated[pydantic.Base64Bytes, Field(max_length=4)], ["JVBERg==", "QUIxMkNEMzQ="]),
    (Annotated[str, AfterValidator(str.upper)], ["zoë", 5]),
    (Annotated[int, BeforeValidator(lambda value: value or 0)], [None, 3, "x"]),
]
PLAIN_BYTES = [bytes, pydantic.StrictBytes, Annotated[bytes, Field(max_length=4)]]
CONFIGS = [{}, {"alias_generator": to_camel}, {"extra": "forbid"}, {"str_strip_whitespace": True}]


class Case(NamedTuple):
    kind: Any
    #: The JSON for the handler and for pydantic. They differ only in plain bytes outside models.
    ours: Any
    theirs: Any


class Generator:
    def __init__(self, seed):
        self.rng = Random(seed)
        self.names = (f"Class{n}" for n in count())

    def any(self, depth, in_model=False):
        if not depth:
            return self.leaf(in_model)
        return self.rng.choice([self.collection, self.record, self.record])(depth, in_model)

    def leaf(self, in_model):
        if self.rng.random() < 0.25:
            text = self.rng.choice(["", "abcd", "%PDF", "???", "longer"])
            ours = text if in_model else b64encode(text.encode()).decode()
            return Case(self.rng.choice(PLAIN_BYTES), ours, text)
        kind, values = self.rng.choice(LEAVES)
        value = values[-1] if self.rng.random() < 0.05 else self.rng.choice(values[:-1])
        return Case(kind, value, value)

    def collection(self, depth, in_model):
        kind, ours, theirs = self.any(depth - 1, in_model)
        outer, wrap = self.rng.choice(
            [
                (list[kind], lambda v: [v]),
                (Sequence[kind], lambda v: [v]),
                (dict[str, kind], lambda v: {"type": v}),
                (tuple[kind, kind], lambda v: [v, v]),
                (Optional[kind], lambda v: v),  # noqa: UP045 - `|` refuses some types
            ]
        )
        return Case(outer, wrap(ours), wrap(theirs))

    def record(self, depth, in_model):
        define = self.rng.choice([dataclass, pydantic_dataclass, typed_dict, model])
        config = self.rng.choice(CONFIGS)
        hints = {}
        ours = {}
        theirs = {}
        for name in self.rng.sample(["type", "dry_run", "ref"], self.rng.randint(1, 3)):
            field = self.any(self.rng.randrange(depth), in_model or define is model)
            hints[name] = field.kind
            key = config.get("alias_generator", str)(name)
            if self.rng.random() < 0.3:
                key = name.upper()
                alias = self.rng.choice([key, AliasChoices("other", key)])
                hints[name] = Annotated[field.kind, Field(alias=key, validation_alias=alias)]
            ours[key] = field.ours
            theirs[key] = field.theirs
        if self.rng.random() < 0.1:
            ours["unknown"] = theirs["unknown"] = 1
        return Case(define(next(self.names), hints, {"title": "T"} | config), ours, theirs)


def dataclass(name, hints, config):
    namespace = {"__pydantic_config__": config}
    return dataclasses.make_dataclass(name, hints.items(), namespace=namespace)


def pydantic_dataclass(name, hints, config):
    return pydantic.dataclasses.dataclass(type(name, (), {"__annotations__": hints}), config=config)


def typed_dict(name, hints, config):
    cls = TypedDict(name, hints)
    cls.__pydantic_config__ = config
    return cls


def model(name, hints, config):
    fields = {field: (kind, ...) for field, kind in hints.items()}
    return pydantic.create_model(name, __config__=config, **fields)


def outcome(decode, value):
    try:
        return decode(json.dumps([1, value]).encode())
    except ValueError:
        return None


def check(seed):
    """Check one type, and return whether its JSON was valid."""
    case = Generator(seed).any(1 + seed % 3)
    kind = tuple[pydantic.PositiveInt, case.kind]
    decode = decoder(kind, "x")
    expected = outcome(pydantic.TypeAdapter(kind).validate_json, case.theirs)
    assert outcome(decode, case.ours) == expected, seed
    if expected is not None:
        assert decode(payload_of(None, expected)) == expected, seed
    return expected is not None


@pytest.mark.long
@pytest.mark.parametrize("first", soak_after(1, range(0, 5000, 200)))
def test_a_handler_gets_what_pydantic_gives_and_can_publish_it_again(first):
    valid = sum(map(check, range(first, first + 200)))
    assert 100 < valid < 200
