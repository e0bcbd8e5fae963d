"""Finds where a decoded value differs from the one that was sent (I46).

`==` is not enough: it ignores classes, the order of keys and which fields of a model are set. It is
also slow for models. So values are compared by columns, such as the ids of all models in a list.
"""

import datetime as dt
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from decimal import Decimal
from enum import Enum
from functools import cached_property
from itertools import chain
from operator import attrgetter
from types import CodeType
from typing import Any, Final, Literal, NoReturn, get_args, get_origin

from chronosdb.common.values.records import SCALARS, SEQUENCES, SETS, column, field_names
from chronosdb.common.values.type_parts import generic_origin, is_model, per_class
from chronosdb.wire.limits import MAX_VALUE_DEPTH

TOO_DEEP: Final = f"is nested more than {MAX_VALUE_DEPTH} levels deep, or holds itself: flatten it"
_CHANGED: Final = (
    "would arrive with another value: its validator, serializer and alias must read back what they"
    " write, and the field must not be excluded"
)
#: A subclass of one of these may arrive as the class itself.
_BASES: Final = SCALARS | {
    dict,
    list,
    set,
    frozenset,
    tuple,
    dt.datetime,
    dt.date,
    dt.time,
    dt.timedelta,
}
_JSON_CLASSES: Final = frozenset({str, int, float, list, dict})
#: A default from one of these factories is the same in every process.
_EMPTY_FACTORIES: Final = list, dict, set, frozenset, tuple, str
_SET_FIELDS: Final = attrgetter("__pydantic_fields_set__")


class Differs(ValueError):
    """A value would not arrive as it was sent. The message quotes no part of it."""

    def __init__(self, problem: str, path: str = "") -> None:
        super().__init__(f"`${path}` {problem}")


@dataclass(frozen=True, slots=True)
class Leeway:
    """The differences that a declared type makes harmless."""

    #: An enum's member may arrive as its value, because the type can hold no enum.
    enums: bool = False
    #: A tuple may arrive as a list, or one kind of set as the other, as for `Sequence`.
    collections: bool = False
    #: Anything may arrive as plain JSON values.
    json: bool = False
    #: The order of keys does not count, nor which fields are set.
    spelling: bool = False


class Comparison:
    """One comparison. Afterwards, `has_sets` tells whether the value has a set of several items."""

    __slots__ = ("_leeway", "has_sets")

    def __init__(self, leeway: Leeway) -> None:
        self._leeway = leeway
        self.has_sets = False

    def check(self, sent: list[Any], got: list[Any], path: str = "", depth: int = 0) -> None:
        """Raise `Differs` unless the values of two lists of one length are the same."""
        kinds = list(map(type, sent))
        if kinds == list(map(type, got)):
            if SCALARS.issuperset(kinds):
                if sent != got:
                    raise Differs(_CHANGED, path)
                return
            if kinds.count(kinds[0]) == len(kinds):
                _checker(kinds[0])(self, sent, got, path, depth)
                return
        groups: dict[tuple[type, type], tuple[list[Any], list[Any]]] = {}
        for one, other in zip(sent, got, strict=True):
            ones, others = groups.setdefault((type(one), type(other)), ([], []))
            ones.append(one)
            others.append(other)
        for (was, now), (ones, others) in groups.items():
            if was is now or self._may_become(was, now):
                _checker(now)(self, ones, others, path, depth)
            elif not (self._leeway.json and now in _JSON_CLASSES):
                _refuse_class(was, now, path)

    def _may_become(self, was: type, now: type) -> bool:
        if issubclass(was, Enum) and not self._leeway.enums:
            return False
        if now in _BASES and issubclass(was, now):
            return was is not bool and not (now is dt.date and issubclass(was, dt.datetime))
        if is_model(was) and is_model(now):
            return generic_origin(was) is generic_origin(now)
        if self._leeway.collections and (now is list or now in SETS):
            return issubclass(was, SEQUENCES if now is list else SETS)
        return was is int and now in {float, Decimal}

    def _inner(self, sent: Iterable[Any], got: Iterable[Any], path: str, depth: int) -> None:
        if depth >= MAX_VALUE_DEPTH:
            raise Differs(TOO_DEEP)
        self.check(list(sent), list(got), path, depth + 1)

    def _sequences(self, sent: list[Any], got: list[Any], path: str, depth: int) -> None:
        if list(map(len, sent)) != list(map(len, got)):
            raise Differs(_CHANGED, path)
        self._inner(chain(*sent), chain(*got), f"{path}[*]", depth)

    def _sets(self, sent: list[Any], got: list[Any], path: str, depth: int) -> None:
        self.has_sets = self.has_sets or max(map(len, sent)) > 1
        matched = list(map(_in_order_of, sent, got))
        self._sequences(sent, matched, path, depth)

    def _mappings(self, sent: list[Any], got: list[Any], path: str, depth: int) -> None:
        if list(map(len, sent)) != list(map(len, got)):
            raise Differs("would arrive with other keys: declare each key in its type", path)
        if self._leeway.spelling:
            got = [
                {key: other[key] for key in _in_order_of(one, other)}
                for one, other in zip(sent, got, strict=True)
            ]
        self._inner(chain(*sent), chain(*got), f"{path}[key]", depth)
        self._inner(_values(sent), _values(got), f"{path}[*]", depth)

    def _records(self, sent: list[Any], got: list[Any], path: str, depth: int) -> None:
        names = field_names(type(got[0])) or ()
        if _are_flat_and_equal(sent, got) and depth < MAX_VALUE_DEPTH:
            return
        for name in names:
            self._inner(column(sent, name), column(got, name), f"{path}.{name}", depth)
        if not self._leeway.spelling and _has_attributes(type(got[0])):
            _check_attributes(sent, got, names, path)

    def _models(self, sent: list[Any], got: list[Any], path: str, depth: int) -> None:
        self._records(sent, got, path, depth)
        cls = type(got[0])
        if cls.model_config.get("extra") == "allow":
            extras = attrgetter("__pydantic_extra__")
            self.check(list(map(extras, sent)), list(map(extras, got)), path, depth)
        for name in cls.__private_attributes__:
            ones, others = ([getattr(one, name, None) for one in some] for some in (sent, got))
            if not (self._leeway.spelling or all(map(is_same, ones, others))):
                raise Differs("is private, and so is not sent: make it a field", f"{path}.{name}")
        if self._leeway.spelling or list(map(_SET_FIELDS, sent)) == list(map(_SET_FIELDS, got)):
            return
        always = _always_written(cls)
        for one, other in zip(sent, got, strict=True):
            if one.__pydantic_fields_set__ | always == other.__pydantic_fields_set__:
                continue
            lost = one.model_fields_set - other.model_fields_set
            if wrong := lost or other.model_fields_set.intersection(omissible(one)):
                problem = (
                    f"would arrive as {'unset' if lost else 'set'}: set it, and do not exclude it"
                )
                raise Differs(problem, f"{path}.{min(wrong)}")

    def _times(self, sent: list[Any], got: list[Any], path: str, depth: int) -> None:
        """Compare by the wall time and the offset. `==` fails for a time that a clock change repeats."""
        self.check([one.isoformat() for one in sent], [one.isoformat() for one in got], path, depth)

    def _objects(self, sent: list[Any], got: list[Any], path: str, depth: int) -> None:
        """Compare instances of a class that has no `==` of its own."""
        self.check(list(map(vars, sent)), list(map(vars, got)), path, depth)

    def _leaves(self, sent: list[Any], got: list[Any], path: str, _depth: int) -> None:
        if sent != got:
            raise Differs(_CHANGED, path)


@per_class
def _checker(cls: type) -> Callable[[Comparison, list[Any], list[Any], str, int], None]:
    """Return the method that compares values of a class."""
    is_opaque = vars(object)["__eq__"] is cls.__eq__ and cls.__dictoffset__ != 0
    choices = (
        (is_model(cls), "_models"),
        (field_names(cls) is not None, "_records"),
        (issubclass(cls, Mapping), "_mappings"),
        (issubclass(cls, SEQUENCES), "_sequences"),
        (issubclass(cls, SETS), "_sets"),
        (issubclass(cls, dt.datetime | dt.time), "_times"),
        (is_opaque and not issubclass(cls, Enum | type), "_objects"),
    )
    return getattr(Comparison, next((name for fits, name in choices if fits), "_leaves"))  # type: ignore[no-any-return]


def is_same(sent: object, got: object, leeway: Leeway = Leeway()) -> bool:
    """Tell whether two values are the same."""
    try:
        Comparison(leeway).check([sent], [got])
    except Differs:
        return False
    return True


def omissible(model: Any) -> list[str]:
    """List the fields of a model that are not set, and whose values its reader can fill in."""
    values = vars(model)
    return [
        name
        for name, default in _constant_defaults(type(model)).items()
        if name not in model.__pydantic_fields_set__
        and (values.get(name) is default or is_same(values.get(name), default))
    ]


@per_class
def _constant_defaults(cls: Any) -> dict[str, object]:
    """Return a model's defaults, except for those that vary, and for tags that tell models apart."""
    return {
        name: field.get_default(call_default_factory=True)
        for name, field in cls.model_fields.items()
        if not field.is_required() and not must_travel(field)
    }


@per_class
def _always_written(cls: Any) -> set[str]:
    return {name for name, field in cls.model_fields.items() if must_travel(field)}


def must_travel(field: Any) -> bool:
    """Tell whether a model's field is written even if it is not set and has its default."""
    if field.default_factory is not None:
        return not _is_constant(field.default_factory)
    is_tag = get_origin(field.annotation) is Literal and len(get_args(field.annotation)) == 1
    return is_tag and not field.is_required()


def _is_constant(factory: Any) -> bool:
    """Tell whether a default's factory is sure to return the same in every process."""
    if is_model(factory):
        return not any(map(must_travel, factory.model_fields.values()))
    if (code := getattr(factory, "__code__", None)) is not None:  # Such as `lambda: ["user"]`.
        has_code = any(isinstance(one, CodeType) for one in code.co_consts)
        return not (code.co_names or code.co_freevars or code.co_varnames or has_code)
    return factory in _EMPTY_FACTORIES


@per_class
def _has_attributes(cls: type) -> bool:
    return cls.__dictoffset__ != 0 and not is_model(cls)


def _check_attributes(sent: list[Any], got: list[Any], fields: Collection[str], path: str) -> None:
    """Raise `Differs` for a public attribute that is no field, unless the reader makes the same."""
    cls = type(got[0])
    for one, other in zip(sent, got, strict=True):
        for name in sorted(vars(one).keys() - fields) if len(vars(one)) > len(fields) else ():
            is_derived = name.startswith("_") or isinstance(
                getattr(cls, name, None), cached_property
            )
            if not (is_derived or is_same(getattr(one, name), getattr(other, name, None))):
                raise Differs("is no field, and so is not sent: make it one", f"{path}.{name}")


def _are_flat_and_equal(sent: list[Any], got: list[Any]) -> bool:
    """Tell quickly whether records hold only scalars, and the same ones. False may be wrong."""
    try:
        ones: list[Any] = list(map(vars, sent))
        others: list[Any] = list(map(vars, got))
    except TypeError:
        return False
    kinds = list(map(type, chain.from_iterable(map(dict.values, ones))))
    return (
        len(kinds) == len(sent) * len(field_names(type(got[0])) or ())
        and SCALARS.issuperset(kinds)
        and ones == others
        and kinds == list(map(type, chain.from_iterable(map(dict.values, others))))
    )


def _values(mappings: list[Any]) -> Iterable[Any]:
    return chain(*[one.values() for one in mappings])


def _in_order_of(sent: Iterable[Any], got: Iterable[Any]) -> list[Any]:
    """List the items of a set or the keys of a dict, each in the place of its equal in `sent`."""
    left = {one: one for one in got}
    matched = [left.pop(one, left) for one in sent]
    rest = iter(left)
    return [*(next(rest, None) if one is left else one for one in matched), *rest]


def _refuse_class(was: type, now: type, path: str) -> NoReturn:
    remedy = "convert it, or declare its class"
    if is_model(was) and is_model(now):
        remedy += "; the models of a union need a Literal field that tells them apart"
    raise Differs(f"is {was.__name__}, and would arrive as {now.__name__}: {remedy}", path)
