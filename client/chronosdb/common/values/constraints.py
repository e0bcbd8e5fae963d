"""Enforces pydantic's constraints on a value that msgspec has decoded.

This is for types that pydantic cannot decode itself, such as a Struct with a `PositiveInt`. The
type is walked once, to build a *check*: a function that validates one decoded value.
"""

import dataclasses
import sys
import warnings
from collections.abc import Callable, Mapping
from typing import Annotated, Any, TypeAlias, TypeVar, get_args, get_origin, get_type_hints

import msgspec
from typing_extensions import NotRequired, ReadOnly, Required, is_typeddict  # noqa: UP035

from chronosdb.common.values.core_schemas import adapted_validator
from chronosdb.common.values.pydantic_values import pydantic_adapter
from chronosdb.common.values.reasons import reason
from chronosdb.common.values.records import field_names
from chronosdb.common.values.type_parts import (
    aliased,
    has_fields,
    has_own_config,
    is_constraint,
    is_model,
    is_union,
    needs_pydantic,
    parts_of,
)

#: Validates a value and returns it, as changed by any validators. Raises ValueError.
Check: TypeAlias = Callable[[Any], Any]


class Constraints:
    """Builds the check for one type. Afterwards, `unenforced` lists the rules that it omits."""

    def __init__(self) -> None:
        self.unenforced: list[str] = []
        #: The checks of each class's fields. A class is entered before its checks are built, so
        #: that a recursive type does not recurse forever.
        self._fields: dict[Any, dict[str, Check]] = {}

    def check_of(self, kind: Any) -> Check:
        """Return the check for values of `kind`."""
        origin = get_origin(kind)
        args = get_args(kind)
        if not any(map(needs_pydantic, parts_of(kind))) or is_model(kind):
            return _unchanged
        if origin is Annotated:
            return self._annotated(args[0], args[1:])
        if origin in {Required, NotRequired, ReadOnly} or (origin is None and aliased(kind)):
            return self.check_of(args[0] if args else aliased(kind))
        if is_union(kind):
            return self._union(args)
        if has_fields(origin or kind):
            return self._record(kind)
        return self._collection(origin, args) if args else _unchanged

    def _annotated(self, kind: Any, notes: tuple[Any, ...]) -> Check:
        """Return the check for `Annotated[kind, *notes]`, which applies pydantic's notes last."""
        inner = self.check_of(kind)
        # msgspec has already decoded the base64 of a `Base64Bytes`.
        rules = [
            note
            for note in notes
            if is_constraint(note) and not (kind is bytes and hasattr(note, "encoder"))
        ]
        if any(getattr(note, "validation_alias", None) for note in rules):
            self.unenforced.append("a field's alias")
        if not rules:
            return inner
        # Give pydantic only a plain outer type, or else `Any`. With the full type, it would convert
        # the members again.
        outer = get_origin(kind) if get_origin(kind) in {list, dict, set, frozenset} else kind
        is_plain = isinstance(outer, type) and not has_fields(outer)
        annotated: Any = Annotated[(outer if is_plain else Any, *rules)]
        try:
            with warnings.catch_warnings():  # pydantic would warn of the alias too.
                warnings.simplefilter("ignore")
                validate = pydantic_adapter(annotated).validate_python
        except TypeError, RuntimeError, sys.modules["pydantic"].PydanticUserError:
            self.unenforced += map(repr, rules)
            return inner
        return lambda value: validate(inner(value))

    def _union(self, members: tuple[Any, ...]) -> Check:
        """Return a check that applies the check of the union's member that a value belongs to.

        msgspec allows only one member for each kind of JSON value, so the value's class is enough
        to select it. An exact match wins over a base class.
        """
        checks = [(_class_of(member), self.check_of(member)) for member in members]

        def check(value: Any) -> Any:
            matches = (one for cls, one in checks if type(value) is cls)
            related = (one for cls, one in checks if cls and isinstance(value, cls))
            return (next(matches, None) or next(related, _unchanged))(value)

        return check

    def _collection(self, origin: Any, args: tuple[Any, ...]) -> Check:
        """Return a check that rebuilds a mapping, sequence, set or tuple from checked items."""
        checks = [self.check_of(one) for one in args if one is not ...]
        if isinstance(origin, type) and issubclass(origin, Mapping):
            key, item = checks
            return lambda value: {key(k): _at("*", item, v) for k, v in value.items()}
        if len(checks) == 1:
            return lambda value: type(value)(_at(n, checks[0], v) for n, v in enumerate(value))
        return lambda value: tuple(map(_at, range(len(checks)), checks, value))

    def _record(self, kind: Any) -> Check:
        """Return the check for a class with fields, such as a dataclass or a TypedDict.

        It checks each field. A pydantic dataclass is then built again by its own validator, a dict
        or named tuple is copied, and any other instance is updated in place.
        """
        cls = get_origin(kind) or kind
        is_validated = hasattr(cls, "__pydantic_validator__")
        if kind not in self._fields:
            self._fields[kind] = {}
            self._fields[kind].update(self._field_checks(kind, is_validated=is_validated))
            if has_own_config(cls) and not is_validated:
                self.unenforced.append(f"the pydantic config of {cls.__name__}")
            if is_validated and _has_aliases(cls):
                self.unenforced.append(f"the aliases of {cls.__name__}")
        fields = self._fields[kind]
        validate = (
            adapted_validator(kind, has_bytes=False).validate_python if is_validated else None
        )

        def check(value: Any) -> Any:
            if isinstance(value, dict):
                return {
                    name: _at(name, fields.get(name, _unchanged), v) for name, v in value.items()
                }
            checked = {
                name: _at(name, field_check, getattr(value, name))
                for name, field_check in fields.items()
            }
            if validate is not None:  # A field that the JSON lacks holds its `Field(...)`.
                return validate({k: v for k, v in checked.items() if not _is_field(v)})
            if isinstance(value, tuple):
                return cls(**checked)
            assign = msgspec.structs.force_setattr if isinstance(value, msgspec.Struct) else None
            for name, new in checked.items():
                (assign or object.__setattr__)(value, name, new)
            return value

        return check

    def _field_checks(self, kind: Any, *, is_validated: bool) -> dict[str, Check]:
        """Return the check for each field of a class, by the field's name.

        `is_validated` means that the class has a pydantic validator, which runs afterwards.
        """
        cls = get_origin(kind) or kind
        hints = get_type_hints(cls, include_extras=True)
        arguments = dict(zip(getattr(cls, "__parameters__", ()), get_args(kind), strict=False))
        defaults: dict[str, Any] = dict.fromkeys(
            hints if is_typeddict(cls) else field_names(cls) or ()
        )
        if dataclasses.is_dataclass(cls):
            defaults = {field.name: field.default for field in dataclasses.fields(cls)}
        checks: dict[str, Callable[[Any], Any]] = {}
        for name, default in defaults.items():
            hint = _substituted(hints.get(name, Any), arguments)
            if is_validated and not any(map(has_fields, parts_of(hint))):
                checks[name] = _unchanged  # pydantic checks it with its class.
            elif _is_field(default) and not is_validated:
                checks[name] = _with_default(default, self._annotated(hint, (default,)))
            else:
                checks[name] = self.check_of(hint)
        return checks


def _unchanged(value: Any) -> Any:
    return value


def _is_field(value: object) -> bool:
    return isinstance(value, sys.modules["pydantic"].fields.FieldInfo)


def _has_aliases(cls: Any) -> bool:
    return any(field.validation_alias for field in cls.__pydantic_fields__.values())


def _at(place: object, check: Check, value: Any) -> Any:
    """Check a member of a larger value, and prefix any error with the member's key or index."""
    try:
        return check(value)
    except ValueError as error:
        raise ValueError(f"{place}: {reason(error)}") from None


def _with_default(field: Any, check: Check) -> Check:
    """Wrap the check of a dataclass field whose default is pydantic's `Field(...)`.

    If the JSON lacks the field, msgspec stores the `Field` object itself as the value. The wrapper
    replaces it with the real default, or raises ValueError if the field is required.
    """

    def checked(value: Any) -> Any:
        if value is not field:
            return check(value)
        if field.is_required():
            raise ValueError("the field is missing")
        return field.get_default(call_default_factory=True)

    return checked


def _substituted(hint: Any, arguments: Mapping[Any, Any]) -> Any:
    """Replace the type variables in `hint` with their `arguments`, or else with `Any`."""
    if isinstance(hint, TypeVar):
        return arguments.get(hint, Any)
    parameters = getattr(hint, "__parameters__", ()) if get_origin(hint) else ()
    return hint[tuple(arguments.get(one, Any) for one in parameters)] if parameters else hint


def _class_of(kind: Any) -> type | None:
    """Return the class of a type's values; None for a `Literal` and the like."""
    origin = get_origin(kind)
    if origin is Annotated or (origin is None and aliased(kind)):
        return _class_of(get_args(kind)[0] if origin else aliased(kind))
    cls = origin or kind
    return dict if is_typeddict(cls) else cls if isinstance(cls, type) and cls is not Any else None
