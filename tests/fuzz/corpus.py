"""Read and write the saved corpus and the failing inputs."""

import base64
import hashlib
from collections.abc import Iterable
from pathlib import Path
from typing import Final

#: One file per target and one base64 line per input, which keeps diffs readable.
CORPUS: Final = Path(__file__).parent / "corpus"
#: Limits per target, so that the test suite can replay the corpus quickly.
INPUTS_MAX: Final = 150
INPUT_BYTES_MAX: Final = 2048


def load(target: str) -> list[bytes]:
    """Return a target's saved inputs."""
    path = CORPUS / f"{target}.txt"
    lines = path.read_text().splitlines() if path.exists() else []
    return [base64.b64decode(line, validate=True) for line in lines]


def renew(target: str, inputs: Iterable[bytes]) -> None:
    """Replace a target's corpus with `inputs`, sampling across lengths if there are too many."""
    fitting = [data for data in sorted(inputs, key=len) if 0 < len(data) <= INPUT_BYTES_MAX]
    every = -(-len(fitting) // INPUTS_MAX) or 1
    lines = (base64.b64encode(data).decode() + "\n" for data in fitting[::every])
    CORPUS.mkdir(exist_ok=True)
    (CORPUS / f"{target}.txt").write_text("".join(lines))


def save_finding(folder: Path, data: bytes, story: str) -> None:
    """Save a failing input and a text file that describes the failure."""
    folder.mkdir(parents=True, exist_ok=True)
    name = hashlib.sha256(data).hexdigest()[:16]
    (folder / f"{name}.bin").write_bytes(data)
    (folder / f"{name}.txt").write_text(story)
