"""Says why a library has refused a value, without the part of its message that quotes the value."""

import re
from collections.abc import Container
from typing import Any, Final

import msgspec

_UNKNOWN: Final = "extra_forbidden", "unexpected_keyword_argument"
_QUOTED: Final = re.compile(r"^(Invalid (?:enum )?value) .*?( - at `\$[^`]*`)?$", re.DOTALL)


def reason(error: BaseException, fields: Container[str] = ()) -> str:
    """Describe a decoder's error. Of the keys on its path, only `fields` are named."""
    if isinstance(error, msgspec.ValidationError):
        if _problems(cause := error.__cause__):
            return reason(cause or error, fields) + "".join(str(error).rpartition(" - at `")[1:])
        return _QUOTED.sub(r"\1\2", str(error))
    return "; ".join(_describe(one, fields) for one in _problems(error)[:3]) or str(error)


def is_about_unknown_fields(error: BaseException) -> bool:
    """Tell whether a class that forbids unknown fields has refused a value only for those."""
    if problems := _problems(error) or _problems(error.__cause__):
        # In a union, the path begins with the member's name, and one member must fit.
        others = {one["loc"][:-1] for one in problems if one["type"] not in _UNKNOWN}
        return any(
            one["type"] in _UNKNOWN
            and not any(path[: len(one["loc"]) - 1] == one["loc"][:-1] for path in others)
            for one in problems
        )
    return str(error).startswith("Object contains unknown field")


def _problems(error: Any) -> list[dict[str, Any]]:
    is_pydantics = type(error).__module__.startswith("pydantic") and hasattr(error, "errors")
    return error.errors(include_url=False, include_input=False) if is_pydantics else []


def _describe(problem: dict[str, Any], fields: Container[str]) -> str:
    steps = [
        f"[{step}]" if isinstance(step, int) else f".{step}" if step in fields else "[*]"
        for step in problem["loc"]
    ]
    text = problem["msg"]
    if problem["type"] == "union_tag_invalid":
        text = f"the tag must be one of {problem['ctx']['expected_tags']}"
    return f"{text} - at `${''.join(steps)}`" if steps else str(text)
