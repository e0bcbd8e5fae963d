"""What counts as a broken promise, and how promises are written down."""

import json
import traceback
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from chronosdb.client import Conflict, InvalidArgument, NotFound

Facts = dict[str, Any]

#: Keys of lists that may grow at the end, grow anywhere, and (the last two) only shrink.
ORDER = "(order)"
HAS = "(has)"
REQUIRED = "(required)"
ONLY = "(only)"


class Certain(str):
    """A problem that no busy machine explains. A second try could only hide it."""

    __slots__ = ()


def confirmed(what: str, attempt: Callable[[], Iterable[str]]) -> list[str]:
    """The problems of an attempt. Unless one is certain, they count only if a second fails too."""
    found = _problems(what, attempt)
    if found and not any(isinstance(one, Certain) for one in found):
        cause = found[0].partition("The nodes' last lines:")[0].strip()
        print(f"note: trying {what} again after: {cause[-600:]}", flush=True)
        return _problems(what, attempt)
    return found


def _problems(what: str, attempt: Callable[[], Iterable[str]]) -> list[str]:
    found: list[str] = []
    try:
        found.extend(attempt())
    except Exception as error:  # noqa: BLE001 - reported as a finding
        found.append((Certain if _is_refusal(error) else str)(f"{what}: {traceback.format_exc()}"))
    return found


def _is_refusal(error: BaseException) -> bool:
    """Tell whether a node has refused a call for good. A busy machine causes no such error."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(_is_refusal, error.exceptions))
    return isinstance(error, NotFound | Conflict | InvalidArgument)


def broken(then: Any, now: Any, path: tuple[str, ...] = ()) -> Iterator[str]:
    """One line for each thing that was released and is otherwise now. Maps may gain keys."""
    where = " > ".join(path)
    rule = path[-1] if path else ""
    if isinstance(then, dict) and isinstance(now, dict):
        for key in then:
            if key in now:
                yield from broken(then[key], now[key], (*path, key))
            else:
                yield f"{where}: {key} is gone"
    elif rule in {HAS, REQUIRED, ONLY, ORDER}:
        yield from _broken_rule(rule, then, now, where)
    elif isinstance(then, list) and isinstance(now, list):
        if len(then) != len(now):
            yield f"{where}: had {len(then)} entries, has {len(now)}"
        else:
            for index, (old, new) in enumerate(zip(then, now, strict=True)):
                yield from broken(old, new, (*path, str(index)))
    elif then != now:
        yield f"{where}: was {then!r:.200}, is {now!r:.200}"


def _broken_rule(rule: str, then: Any, now: Any, where: str) -> Iterator[str]:
    if rule == HAS:
        yield from (f"{where}: {name} is gone" for name in then if name not in now)
    elif rule == REQUIRED:
        yield from (f"{where}: {name} is required now" for name in now if name not in then)
    elif rule == ONLY:
        yield from (f"{where}: may be {name} now" for name in now if name not in then)
    elif now[: len(then)] != then:
        yield f"{where}: was {then}, is {now}"


def keys(value: Any, path: str = "") -> set[str]:
    """The keys in a JSON value, with their paths; not those that depend on the moment."""
    if path.endswith((".problems", ".activity", ".lag", ".periods")):
        return set()
    if isinstance(value, dict):
        inner = {f"{path}.{key}": one for key, one in value.items()}
        return set(inner).union(*(keys(one, name) for name, one in inner.items()))
    if isinstance(value, list):
        return set().union(*(keys(one, f"{path}[]") for one in value))
    return set()


def write(path: Path, sections: dict[str, Facts]) -> None:
    """JSON with one entry a line."""
    texts = []
    for name, facts in sections.items():
        lines = ",\n".join(f"  {json.dumps(key)}: {json.dumps(one)}" for key, one in facts.items())
        texts.append(f" {json.dumps(name)}: {{\n{lines}\n }}")
    path.write_text("{\n" + ",\n".join(texts) + "\n}\n")
