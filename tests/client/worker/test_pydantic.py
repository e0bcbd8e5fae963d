"""pydantic's types as payloads: in `json=`, and as the parameters of handlers."""

import dataclasses
import datetime as dt
import math
from typing import Annotated, Any, Literal, NewType

import msgspec
import pydantic
import pytest
import trio
from pydantic import BaseModel, Field, PositiveInt
from typing_extensions import TypedDict

from chronosdb.client import InvalidArgument, Worker
from chronosdb.common.json_payload import payload_of
from chronosdb.common.values.decoding import decoder


class Paid(BaseModel):
    kind: Literal["paid"] = "paid"
    cents: PositiveInt = 1


class Shipped(BaseModel):
    kind: Literal["shipped"] = "shipped"
    sent_at: dt.datetime = Field(alias="sentAt")
    tags: set[str] = set()


@pydantic.dataclasses.dataclass
class Validated:
    cents: int

    @pydantic.field_validator("cents")
    @classmethod
    def positive(cls, cents: int) -> int:
        if cents <= 0:
            raise ValueError("not positive")
        return cents


@pydantic.dataclasses.dataclass
class Aliased:
    cents: int = Field(gt=0, alias="amount")


@dataclasses.dataclass
class Plain:
    cents: PositiveInt


@dataclasses.dataclass
class Defaulted:
    cents: int = Field(gt=0)


@dataclasses.dataclass
class Tree:
    cents: NewType("Cents", PositiveInt)
    children: list[Tree] | None = None


class Keyed(TypedDict):
    cents: PositiveInt


class Mixed(msgspec.Struct):
    cents: PositiveInt


class Envelope(msgspec.Struct):
    body: Paid | None


class Loose(BaseModel):
    value: Any


@pydantic.dataclasses.dataclass
class Unresolved:
    other: Missing  # noqa: F821


@pytest.mark.parametrize(
    "kind", [Paid, Validated, Aliased, Plain, Defaulted, Tree, Keyed, Mixed, dict[str, PositiveInt]]
)
@pytest.mark.parametrize("nested", [False, True])
def test_constraints_are_enforced(kind, nested):
    decode = decoder(list[kind | None] if nested else kind, "x")
    form = b'[{"cents":%d}]' if nested else b'{"cents":%d}'
    assert b'"cents":5' in payload_of(None, decode(form % 5))
    with pytest.raises((ValueError, msgspec.DecodeError), match="cents"):
        decode(form % -5)


def test_a_struct_may_hold_a_model():
    assert decoder(Envelope, "x")(b'{"body": {"cents": 2}}') == Envelope(Paid(cents=2))


def test_a_type_that_cannot_be_resolved_is_refused():
    with pytest.raises(TypeError, match="not fully defined"):
        decoder(Unresolved, "x")


def test_a_model_is_encoded_by_alias_with_sorted_sets():
    value = Shipped(sentAt="2041-01-05T09:00Z", tags=set("dbca"))
    assert payload_of(None, {"all": [value]}) == (
        b'{"all":[{"kind":"shipped","sentAt":"2041-01-05T09:00:00Z","tags":["a","b","c","d"]}]}'
    )


@pytest.mark.parametrize("value", [math.nan, pydantic.SecretStr("x"), object()])
def test_a_model_that_would_lose_a_value_is_refused(value):
    with pytest.raises(InvalidArgument, match="json= cannot be encoded"):
        payload_of(None, Loose(value=value))


@pytest.mark.parametrize(
    "kind", [Paid | Shipped, Annotated[Paid | Shipped, Field(discriminator="kind")]]
)
async def test_a_handler_receives_a_union_of_models(chronos_broker, kind):
    sent = [Paid(), Shipped(sentAt="2041-01-05T09:00Z")]
    seen = []
    worker = Worker()

    @worker.handler("t", group="g")
    async def handle(change: kind) -> None:
        seen.append(change)

    async with chronos_broker.connect() as db:
        await db.create_topic("t")
        for value in (*sent, {"kind": "paid", "cents": 0}):
            await db.publish("t", json=value)
        async with worker.running(db):
            await trio.sleep(1)
        [letter] = [letter async for letter in db.dlq.list("t")]
    assert seen == sent
    assert "greater than 0" in letter.reason


@pytest.mark.parametrize("decorate", [dataclasses.dataclass, pydantic.dataclasses.dataclass])
def test_an_alias_that_names_another_field_is_reported(decorate):
    @decorate
    class Move:
        start: Annotated[int, Field(alias="end")]
        end: int = Field(alias="start")
        speed: int = Field(alias="speed")

    with pytest.warns(UserWarning, match=r"alias of Move\.start, Move\.end reads"):
        decoder(Move, "x")


def test_bytes_that_a_model_cannot_write_come_with_a_remedy():
    class Upload(BaseModel):
        data: bytes

    with pytest.raises(InvalidArgument, match="set ser_json_bytes"):
        payload_of(None, Upload(data=b"\xff"))


def test_hex_is_read_as_declared_and_base64_as_published():
    @pydantic.dataclasses.dataclass(config={"val_json_bytes": "hex"})
    class Upload:
        checksum: bytes

    with pytest.warns(UserWarning, match="mistaken for hex"):
        decode = decoder(Upload, "x")
    upload = Upload(b"\xde\xad\xbe\xef")
    assert decode(b'{"checksum": "deadbeef"}') == upload
    assert decode(payload_of(None, upload)) == upload


def test_a_class_reads_its_bytes_as_text_only_inside_a_model():
    @dataclasses.dataclass
    class File:
        content: bytes

    class Folder(BaseModel):
        file: File

    value = File(b"abcd"), Folder(file=File(b"abcd")), 1
    assert decoder(tuple[File, Folder, PositiveInt], "x")(payload_of(None, value)) == value


def test_a_union_takes_the_first_of_text_and_bytes():
    assert decoder(tuple[str | bytes, PositiveInt], "x")(b'["abcd", 1]') == ("abcd", 1)


def test_aliases_inside_a_struct_are_a_warning():
    with pytest.warns(UserWarning, match="not enforced: the aliases of Aliased"):
        decoder(msgspec.defstruct("Outer", [("inner", Aliased)]), "x")


@pytest.mark.parametrize("buffer", [bytearray, memoryview])
def test_a_buffer_is_decoded_where_arbitrary_types_are_allowed(buffer) -> None:
    @pydantic.with_config(pydantic.ConfigDict(arbitrary_types_allowed=True))
    @dataclasses.dataclass
    class Scan:
        name: bytes
        pages: list[buffer]

    scan = decoder(Scan, "the handler")(payload_of(None, Scan(b"\xff", [buffer(b"\xfe")])))
    assert scan.name == b"\xff"
    assert type(scan.pages[0]) is buffer
    assert scan.pages[0] == b"\xfe"
