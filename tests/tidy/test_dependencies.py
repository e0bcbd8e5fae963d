"""Declared and imported libraries must match docs/dependencies.md and tests/DEPENDENCIES.md."""

import ast
import logging
import re
import sys
import tomllib
from collections.abc import Iterator
from fnmatch import fnmatch
from functools import cache
from importlib import import_module

import pytest
from importlinter import cli
from packaging.requirements import Requirement

from tests.tidy.repository import (
    ROOT,
    SOURCE_FOLDERS,
    SOURCES,
    pyproject,
    python_files,
    read,
    requirement_name,
)

DOCUMENT = read("docs/dependencies.md") + read("tests/DEPENDENCIES.md")
IMPORTERS = tomllib.loads(read("tests/tidy/importers.toml"))
RUNTIME = [requirement_name(line) for line in pyproject()["project"]["dependencies"]]
#: The product imports these, which only a node on Python 3.15 or a project on Django 5.2 needs.
FALLBACKS = ["plyvel", "django-tasks"]
#: The extra that users install for their own tests.
TESTING = [
    requirement_name(line) for line in pyproject()["project"]["optional-dependencies"]["testing"]
]
#: The extras of both distributions.
CLIENT_EXTRAS = ("reload", "celery", "django", "otel", "outbox", "sentry")
#: The extras that the product itself imports.
OPTIONAL = [
    requirement_name(line)
    for extra in ("kafka", *CLIENT_EXTRAS)
    for line in pyproject()["project"]["optional-dependencies"][extra]
]
#: Optional libraries that only bench/ uses.
MEASURING = [
    requirement_name(line)
    for extra in ("bench", "peers")
    for line in pyproject()["project"]["optional-dependencies"][extra]
]
DEVELOPMENT = [requirement_name(line) for line in pyproject()["dependency-groups"]["dev"]]
#: Libraries that only the tests of the Celery integration load.
NEIGHBOURS = pyproject()["dependency-groups"]["celery-neighbours"]
#: Distributions whose module has another name.
MODULES = {
    "django-tasks": "django_tasks",
    "google-crc32c": "google_crc32c",
    "opentelemetry-api": "opentelemetry",
    "plyvel-next": "plyvel_next",
    "prometheus-client": "prometheus_client",
    "sentry-sdk": "sentry_sdk",
    "time-machine": "time_machine",
    "typing-extensions": "typing_extensions",
}


def rows() -> dict[str, list[str]]:
    """Return the cells of each table row, keyed by library name."""
    lines = [line.split(" | ") for line in DOCUMENT.splitlines() if line.startswith("| `")]
    return {cells[0].strip("|` "): cells for cells in lines}


def importers(library: str) -> list[str]:
    """Return the patterns of the files that may import a library."""
    if library in IMPORTERS:
        return IMPORTERS[library]
    return re.findall(r"`([^`]+)`", rows()[library][2])  # A column of tests/DEPENDENCIES.md.


@cache
def imported(path: str) -> set[str]:
    """Return the top-level modules that a file imports."""
    names: set[str] = set()
    for node in ast.walk(ast.parse(read(path))):
        if isinstance(node, ast.Import):
            names |= {alias.name.partition(".")[0] for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module:
            names.add(node.module.partition(".")[0])
        elif isinstance(node, ast.Call) and "import_module" in {
            getattr(node.func, part, "") for part in ("id", "attr")
        }:
            names.add(ast.literal_eval(node.args[0]).partition(".")[0])
    return names


@cache
def imports() -> dict[str, set[str]]:
    return {path: imported(path) for path in SOURCES}


@pytest.mark.long
def test_the_document_lists_exactly_the_declared_dependencies() -> None:
    assert sorted(rows()) == sorted({*RUNTIME, *FALLBACKS, *DEVELOPMENT, *NEIGHBOURS, *MEASURING})


@pytest.mark.long
@pytest.mark.parametrize("library", [*RUNTIME, *FALLBACKS, *OPTIONAL, "pytest"])
def test_a_library_is_imported_only_where_it_is_allowed(library: str) -> None:
    module = MODULES.get(library, library)
    allowed = [glob for glob in importers(library) if not glob.startswith("bench/")]
    users = [path for path, names in imports().items() if module in names]
    assert bool(users) == bool(allowed)
    assert [path for path in users if not any(fnmatch(path, glob) for glob in allowed)] == []


@pytest.mark.parametrize("library", MEASURING)
def test_a_benchmark_library_is_imported_where_the_document_allows(library: str) -> None:
    allowed = importers(library)
    users = [path for path in python_files(*SOURCE_FOLDERS, "bench") if library in imported(path)]
    assert users == allowed


@pytest.mark.long
def test_nothing_undeclared_is_imported() -> None:
    known = {MODULES.get(name, name) for name in [*RUNTIME, *FALLBACKS, *TESTING, *OPTIONAL]} | set(
        sys.stdlib_module_names
    )
    undeclared = {path: names - known - {"chronosdb"} for path, names in imports().items()}
    assert {path: names for path, names in undeclared.items() if names} == {}


def test_the_client_distribution_declares_what_the_client_imports() -> None:
    client = tomllib.loads(read("client/pyproject.toml"))["project"]
    full = pyproject()["project"]
    used = {name for path in SOURCES if path.startswith("client/") for name in imported(path)}
    # The command line runs on trio through anyio. Only the setup of a cluster needs cryptography.
    needed = (used | {"trio"}) - {"cryptography"}
    lines = zip(RUNTIME, full["dependencies"], strict=True)
    assert client["dependencies"] == [
        # Only the node's driver needs an upper bound on trio.
        line.partition(",<")[0] if name == "trio" else line
        for name, line in lines
        if MODULES.get(name, name) in needed
    ]
    extras = full["optional-dependencies"]
    assert client["optional-dependencies"] == {name: extras[name] for name in CLIENT_EXTRAS}
    assert client["version"] == full["version"]


@pytest.mark.parametrize("folder", ["client", "client/typescript"])
def test_each_distribution_has_the_licence(folder: str) -> None:
    assert read(f"{folder}/LICENSE") == read("LICENSE")


def test_the_testing_and_optional_extras_are_part_of_the_development_group() -> None:
    assert set(TESTING + OPTIONAL) <= set(DEVELOPMENT)


def test_every_dependency_is_locked_with_hashes() -> None:
    locked = re.findall(
        r"^([a-z0-9._-]+)==\S+ (?:;.*)?\\\n +--hash=", read("requirements.lock"), re.MULTILINE
    )
    assert set(RUNTIME + DEVELOPMENT) - set(locked) == set()


def test_the_demo_installs_what_runs_at_the_locked_versions_and_no_tools() -> None:
    run, full = (
        set(re.findall(r"^([a-z0-9._-]+)==(\S+)", read(name), re.MULTILINE))
        for name in ("requirements-run.lock", "requirements.lock")
    )
    assert run <= full
    names = {name for name, _ in run}
    assert names >= set(RUNTIME)
    assert names & set(DEVELOPMENT) == {"editables", "hatchling"}


@pytest.mark.parametrize("machine", ["x86_64", "aarch64"])
@pytest.mark.parametrize("python", ["3.14", "3.15"])
@pytest.mark.parametrize("system", ["linux", "darwin"])
def test_each_platform_gets_one_leveldb_binding_and_builds_it_only_on_request(
    system, python, machine
):
    platform = {"sys_platform": system, "python_version": python, "platform_machine": machine}
    project = pyproject()["project"]
    counts = [
        sum(Requirement(line).marker.evaluate(platform) for line in lines if "plyvel" in line)
        for lines in (project["dependencies"], project["optional-dependencies"]["leveldb"])
    ]
    assert counts == ([0, 1] if python == "3.15" else [1, 0])


@pytest.fixture
def loggers() -> Iterator[None]:
    """Re-enable the loggers that import-linter's logging setup disables."""
    known = [logging.getLogger(name) for name in logging.root.manager.loggerDict]
    before = [logger.disabled for logger in known]
    yield
    for logger, disabled in zip(known, before, strict=True):
        logger.disabled = disabled


@pytest.mark.long
@pytest.mark.usefixtures("loggers")
def test_import_contracts_hold(capsys: pytest.CaptureFixture[str]) -> None:
    failed = cli.lint_imports(config_filename=str(ROOT / "pyproject.toml"), cache_dir=None)
    assert not failed, capsys.readouterr().out


@pytest.mark.long
def test_the_recorder_of_releases_finds_its_libraries() -> None:
    """It runs only once for each release, so no other check would notice a missing one."""
    assert callable(import_module("tests.released.record").main)
