"""A job gets what was sent, and its caller the result. Anything else is refused (I46)."""

import dataclasses
import datetime as dt
import enum
import json
import uuid
from collections import Counter
from collections.abc import Sequence
from decimal import Decimal
from functools import cached_property
from typing import Annotated, Any, Literal
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
import trio
from pydantic import BaseModel, Field
from typing_extensions import TypedDict

from chronosdb.client import Conflict, InvalidArgument
from chronosdb.common.json_payload import payload_of, result_json
from chronosdb.common.values.decoding import decoder
from chronosdb.common.values.unknown import UnknownField
from tests.tasks.sent_values import described, received, task_of

DAY = dt.date(2030, 1, 31)
SECRET = "hunter2"


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Size(enum.StrEnum):
    BIG = "big"


class Purge(BaseModel):
    folder: str = Field(validation_alias="dir")
    dry_run: bool = Field(default=False, serialization_alias="dryRun")


class Patch(BaseModel):
    name: str | None = None
    email: str | None = None
    tags: list[str] = Field(default_factory=list)


class Stamped(BaseModel):
    kind: Literal["stamped"] = "stamped"
    id: uuid.UUID = Field(default_factory=uuid.uuid4)
    patches: list[Patch] = []


class Charge(BaseModel):
    cents: int


class Refund(Charge):
    pass


class Payment(BaseModel):
    cents: Annotated[int, pydantic.BeforeValidator(lambda euros: round(euros * 100))]


class Total(BaseModel):
    cents: int
    raw: pydantic.Json[list[int]] = None

    @pydantic.computed_field
    def euros(self) -> float:
        return self.cents / 100


class Renamed(BaseModel):
    cents: int = 0

    @pydantic.model_validator(mode="before")
    @classmethod
    def upgrade(cls, data):
        return {"cents": data["amount"]} if "amount" in data else data


class Strict(BaseModel, extra="forbid"):
    cents: int


class Login(BaseModel):
    password: pydantic.SecretStr


class Cached(BaseModel):
    _note: str = ""


@dataclasses.dataclass(frozen=True)
class Line:
    cents: int


@dataclasses.dataclass
class Export:
    order_by: dict[str, str]
    columns: set[int] = dataclasses.field(default_factory=set)


class Row(TypedDict):
    cents: int


class Basket(TypedDict, extra_items=int):
    customer: str


class Packed(msgspec.Struct, array_like=True, tag=True):
    cents: int


class Boxed(msgspec.Struct, rename="upper", tag=True):
    charge: Charge


ORDINARY = [
    (Purge, Purge(dir="a", dry_run=True)),
    (list[Purge], [Purge(dir="a", dry_run=True), Purge(dir="b")]),
    (Patch, Patch(name="Ann")),
    (Patch, Patch(email=None)),
    (Total, Total(cents=5, raw="[1]")),
    (Export, Export({"b": "desc", "a": "asc"}, {10, 2})),
    (dict[dt.date, set[Color]], {DAY: set(Color)}),
    (dict[Color, frozenset[uuid.UUID]], {Color.RED: frozenset({uuid.UUID(int=1)})}),
    (Boxed, Boxed(Charge(cents=1))),
]


@pytest.mark.parametrize(("kind", "value"), ORDINARY)
async def test_an_argument_and_a_result_arrive_unchanged(jobs, db, kind, value):
    echo = task_of(kind, kind, jobs)
    async with jobs.running(db):
        assert described(await (await echo.send(value)).result()) == described(value)


@pytest.mark.parametrize(("kind", "value"), ORDINARY)
def test_a_handler_gets_what_json_has_published(kind, value):
    assert described(decoder(kind, "x")(payload_of(None, value))) == described(value)


def test_a_generated_default_and_a_tag_travel_and_count_as_set():
    sent = Stamped(patches=[Patch(name="Ann")])
    got = received(Stamped, sent)
    assert got.id == sent.id
    assert got.model_fields_set == {"kind", "id", "patches"}
    assert got.patches[0].model_fields_set == {"name"}


def test_a_default_that_was_changed_in_place_travels():
    sent = Patch()
    sent.tags.append("new")
    assert described(received(Patch, sent)) == described(Patch(tags=["new"]))


@pytest.mark.parametrize(
    ("kind", "value", "got"),
    [
        (float, 1, 1.0),
        (str, Size.BIG, "big"),
        (Sequence[int], (1, 2), [1, 2]),
        (dict[str, int], Counter("aa"), {"a": 2}),
    ],
)
def test_a_value_of_a_declared_builtin_type_arrives_as_that_type(kind, value, got):
    assert described(received(kind, value)) == described(got)


def test_a_time_that_a_clock_change_repeats_keeps_its_offset():
    sent = dt.datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
    assert received(dt.datetime, sent).isoformat() == "2030-10-27T02:30:00+01:00"


def nested(depth):
    return [nested(depth - 1)] if depth else 0


def noted():
    value = Cached()
    value._note = SECRET
    return value


@pytest.mark.parametrize(
    ("kind", "value", "text"),
    [
        (
            list[Payment],
            [Payment(cents=19.99)],
            r"`\$\[\*\].cents` would arrive with another value",
        ),
        (Charge, Refund(cents=1), "is Refund, and would arrive as Charge: convert it"),
        (Any, {SECRET: DAY}, r"`\$\[\*\]` is date, and would arrive as str"),
        (Any, {1: SECRET}, r"`\$\[key\]` is int"),
        (Any, Size.BIG, "is Size"),
        (Line, {"cents": 1}, "is dict, and would arrive as Line"),
        (Row, {"cents": 1, SECRET: 2}, "declare each key"),
        (Cached, noted(), r"`\$._note` is private"),
        (Color, SECRET, "Invalid enum value"),
        (dict[str, Charge], {SECRET: {"cents": SECRET}}, r"valid integer.* at `\$\[\*\].cents`"),
        (Any, nested(101), "more than 100 levels"),
        (str, SECRET + "\ud800", "lone surrogate"),
    ],
)
def test_what_would_change_is_refused_at_the_sender_without_its_value(kind, value, text):
    with pytest.raises(InvalidArgument, match=f"the argument 'value' .*{text}") as refusal:
        received(kind, value)
    assert SECRET not in str(refusal.value)


def test_the_deepest_value_arrives():
    assert received(Any, nested(100)) == nested(100)


def test_infinity_is_refused_although_its_model_would_read_it():
    class Gauge(BaseModel, ser_json_inf_nan="constants"):
        level: float

    with pytest.raises(InvalidArgument, match="no NaN or infinity"):
        received(Gauge, Gauge(level=float("inf")))


@pytest.mark.parametrize(
    "value", [Payment(cents=19.99), [Payment(cents=1)], {"a": Payment(cents=1)}]
)
def test_json_refuses_a_model_that_would_change(value):
    with pytest.raises(InvalidArgument, match="cents` would arrive with another value"):
        payload_of(None, value)


def test_json_sorts_sets_and_no_dicts():
    assert payload_of(None, Export({"b": "", "a": ""}, {16, 1, 8})) == (
        b'{"order_by":{"b":"","a":""},"columns":[1,8,16]}'
    )


def test_a_result_without_a_type_has_all_fields_of_a_model():
    assert json.loads(result_json(Patch(name="a"))) == {"name": "a", "email": None, "tags": []}


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        (list[Charge | Refund], "Charge and Refund can have the same JSON: give each a Literal"),
        (dict[tuple[int, int], str], "use a list of pairs"),
        (dict[bool, str], "use a list of pairs"),
        (Login, "Login.password would be stored as asterisks"),
        (Basket, "extra items of Basket"),
    ],
)
def test_a_type_that_shows_a_loss_is_refused_at_the_declaration(kind, text):
    with pytest.raises(TypeError, match=f"parameter 'value' of work: .*{text}"):
        task_of(kind)
    with pytest.raises(TypeError, match=f"the result of work: .*{text}"):
        task_of(int, kind)


def test_models_that_are_sometimes_alike_can_be_an_argument_but_no_result():
    assert received(Patch | Renamed, Renamed(cents=1)) == Renamed(cents=1)
    other = pydantic.create_model("Other", title=(str, ""))
    with pytest.raises(TypeError, match="Patch and Other can have the same JSON"):
        task_of(Patch | other, Patch | other)


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        (Cached, "Cached._note is not written"),
        (
            pydantic.create_model("User", pin=(int, Field(0, exclude=True))),
            "User.pin is not written",
        ),
        (pydantic.create_model("Due", at=(str | dt.date, "")), "str and date can have the same"),
    ],
)
def test_a_type_that_loses_some_values_can_be_an_argument_but_no_result(kind, text):
    assert received(kind, kind()) == kind()
    with pytest.raises(TypeError, match=text):
        task_of(int, kind)


async def test_a_result_under_any_does_not_fail_its_job(jobs, db):
    @jobs.task
    async def report() -> dict[str, Any]:
        return {"day": DAY, "line": Line(1)}

    async with jobs.running(db):
        assert await (await report.send()).result() == {"day": "2030-01-31", "line": {"cents": 1}}


@pytest.mark.parametrize(
    ("kind", "data"),
    [
        (Line, {"cents": 1, "new": 2}),
        (Charge | None, {"cents": 1, "new": 2}),
        (Strict, {"cents": 1, "new": 2}),
        (Strict | Purge, {"cents": 1, "new": 2}),
        (Renamed, {"cents": 1, "new": 2}),
        (dict[dt.date, list[Row]], {"2030-01-31": [{"cents": 1}, {"cents": 1, "new": 2}]}),
        (frozenset[Line], [{"cents": 1, "new": 2}]),
        (Boxed, {"type": "Boxed", "CHARGE": {"cents": 1, "new": 2}}),
        (Packed, ["Packed", 1, 2]),
        (Stamped, {"patches": [{"new": 2}]}),
    ],
)
def test_an_unknown_field_is_found_at_any_depth(kind, data):
    with pytest.raises(UnknownField):
        task_of(kind).signature.decode(json.dumps({"value": data}).encode())


@pytest.mark.parametrize(
    ("kind", "data", "value"),
    [
        (Total, {"cents": 5, "euros": 0.05}, Total(cents=5)),
        (Purge, {"folder": "a", "dryRun": True}, Purge(dir="a", dry_run=True)),
        (Renamed, {"amount": 5}, Renamed(cents=5)),
        (Boxed, {"CHARGE": {"cents": 1}, "type": "Boxed"}, Boxed(Charge(cents=1))),
    ],
)
def test_what_the_last_release_or_another_language_has_written_is_known(kind, data, value):
    payload = json.dumps({"value": data}).encode()
    assert task_of(kind).signature.decode(payload) == {"value": value}


async def test_a_job_with_a_new_field_waits_for_a_newer_worker(jobs, db):
    task = task_of(Line, Line, jobs)
    async with jobs.running(db):
        await db.publish(task.topic, json={"value": {"cents": 1, "part": 2}}, message_id="a")
        await trio.sleep(60)
        status = await task.job("a").status()
    assert status.state == "retrying"
    assert "Line has no field 'part'" in status.error


@pytest.fixture
def ship(jobs):
    @jobs.task
    async def ship(items: dict[str, Any], patch: Patch, days: Sequence[int] = ()) -> None: ...

    return ship.using(message_id="a")


@pytest.mark.parametrize(
    "again",
    [
        ({"b": 2, "a": 1}, Patch()),
        ({"a": 1, "b": 2}, Patch(), ()),
        ({"a": 1, "b": 2}, Patch(email=None)),
    ],
)
async def test_equal_arguments_under_one_id_are_a_duplicate(jobs, db, ship, again):
    async with jobs.running(db, worker=False):
        await ship.send({"a": 1, "b": 2}, Patch())
        assert (await ship.send(*again)).duplicate
        async with db.transaction() as tx:
            job = ship.send_in(tx, *again)
        assert (await job.status()).state == "waiting"


@pytest.mark.parametrize(
    ("options", "items"), [({}, {"b": 2, "a": True}), ({"meta": {"to": "x"}}, {"b": 2, "a": 1})]
)
async def test_other_arguments_or_headers_under_one_id_conflict(jobs, db, ship, options, items):
    async with jobs.running(db, worker=False):
        await ship.send({"a": 1, "b": 2}, Patch())
        with pytest.raises(Conflict):
            await ship.using(**options).send(items, Patch())


class Envelope(BaseModel):
    data: Any
    error: str | None = None


class Count(BaseModel):
    n: int = 0


@dataclasses.dataclass
class Reply[T]:
    declared: T
    other: Any


@pytest.mark.parametrize(
    ("kind", "wrap"),
    [
        (dict[str, Any], lambda one: {"it": one}),
        (list[Any], lambda one: [one]),
        (Envelope, lambda one: Envelope(data=one)),
        (list[Envelope], lambda one: [Envelope(data=[one])]),
        (tuple[Count, Any], lambda one: (Count(), one)),
        (tuple[Patch, Any], lambda one: (Patch(name="Bo"), {"it": [one]})),
        (tuple[Envelope, Any], lambda one: (Envelope(data=one), None)),
        (Reply[Count], lambda one: Reply(Count(), one)),
        (Reply[Patch], lambda one: Reply(Patch(name="Ann"), one)),
        (Reply[Envelope], lambda one: Reply(Envelope(data=one), one)),
    ],
)
def test_a_model_that_a_result_has_under_any_arrives_with_all_its_fields(kind, wrap):
    signature = task_of(int, kind).signature
    got = signature.result(signature.storable(wrap(Patch(name="Ann"))).text)
    assert described(got) == described(wrap({"name": "Ann", "email": None, "tags": []}))


def test_an_int_arrives_as_the_declared_decimal():
    assert described(received(Decimal, 0)) == described(Decimal(0))


@dataclasses.dataclass
class Order:
    cents: int

    def __post_init__(self):
        self.events = []
        self._lock = object()

    @cached_property
    def euros(self):
        return self.cents / 100


def test_a_changed_attribute_that_is_no_field_is_refused():
    order = Order(1)
    order.events.append("paid")
    with pytest.raises(InvalidArgument, match=r"`\$\.events` is no field"):
        received(Order, order)


def test_attributes_that_the_worker_makes_again_are_no_obstacle():
    order = Order(100)
    assert order.euros == received(Order, order).euros


class Profile(BaseModel):
    name: str = ""
    patch: Patch = Field(default_factory=Patch)
    roles: list[str] = Field(default_factory=lambda: ["user"])
    since: dt.date = Field(default_factory=lambda: DAY)


def test_an_unset_field_travels_only_if_its_factory_may_vary():
    assert received(Profile, Profile(name="Ann")).model_fields_set == {"name", "since"}
