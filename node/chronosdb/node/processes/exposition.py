"""Merging of the workers' Prometheus metrics into one page (no I/O)."""

from collections.abc import Mapping
from typing import Final

_HELP: Final = "# HELP "


def merged(pages: Mapping[str, str]) -> str:
    """Merge Prometheus text pages, keyed by worker, adding a `worker` label to every sample.

    Lines are regrouped by metric, because the format requires each metric to be contiguous.
    """
    comments: dict[str, list[str]] = {}
    samples: dict[str, list[str]] = {}
    for worker, page in pages.items():
        family = ""
        for line in page.splitlines():
            if line.startswith(_HELP):
                family = line.removeprefix(_HELP).partition(" ")[0]
            if not line.startswith("#"):
                samples.setdefault(family, []).append(_labelled(line, worker))
            elif line not in comments.setdefault(family, []):
                comments[family].append(line)
    lines = [
        line for family, header in comments.items() for line in [*header, *samples.get(family, [])]
    ]
    return "".join(f"{line}\n" for line in lines)


def _labelled(sample: str, worker: str) -> str:
    """Add the `worker` label to a sample line, which may or may not have labels already."""
    name, space, value = sample.partition(" ")
    head, brace, labels = sample.partition("{")
    if brace and len(head) < len(name):
        return f'{head}{{worker="{worker}",{labels}'
    return f'{name}{{worker="{worker}"}}{space}{value}'
