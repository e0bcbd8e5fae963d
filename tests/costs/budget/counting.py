"""Count executed bytecode instructions by component.

Unlike a timing, a count does not depend on the machine or its load. It includes Python loops but
not work done in C, such as hashing, copying and system calls.
"""

from collections import Counter
from sys import monitoring
from threading import get_ident
from types import CodeType, TracebackType
from typing import Final, Self, final

#: Maps path fragments to components; the first match wins. Test-only code is not counted.
_PARTS: Final = (
    ("/tests/", ""),
    ("/chronosdb/testing/", ""),
    ("/memory_kv.py", ""),
    ("/_mock_clock.py", ""),
    ("/trio/testing/", ""),
    ("/random.py", ""),
    ("/chronosdb/client/", "client"),
    ("/chronosdb/common/", "wire"),
    ("/chronosdb/wire/", "wire"),
    ("/chronosdb/", "node"),
)
PARTS: Final = ("client", "wire", "node", "libraries")
_INSTRUCTION: Final = monitoring.events.INSTRUCTION


@final
class Instructions:
    """A context manager that counts the instructions executed by the current thread."""

    def __init__(self) -> None:
        self._by_code: Counter[str] = Counter()

    def __enter__(self) -> Self:
        self._thread = get_ident()
        monitoring.use_tool_id(monitoring.PROFILER_ID, "budget")
        monitoring.register_callback(monitoring.PROFILER_ID, _INSTRUCTION, self._count)
        monitoring.set_events(monitoring.PROFILER_ID, _INSTRUCTION)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        monitoring.free_tool_id(monitoring.PROFILER_ID)

    def everything(self) -> Counter[str]:
        """Return the instruction counts by source file."""
        return self._by_code

    def by_part(self) -> dict[str, int]:
        """Return the instruction count of each component in PARTS."""
        parts: Counter[str] = Counter()
        for filename, count in self._by_code.items():
            parts[_part(filename)] += count
        return {name: parts[name] for name in PARTS}

    def _count(self, code: CodeType, _offset: int) -> None:
        if get_ident() == self._thread:
            self._by_code[code.co_filename] += 1


def _part(filename: str) -> str:
    for folder, part in _PARTS:
        if folder in filename:
            return part
    return "libraries"
