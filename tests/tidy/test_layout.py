"""Layout rules for the `chronosdb` namespace package and for the tests."""

import ast
import re
from collections.abc import Iterator
from importlib import import_module

import pytest

from tests.tidy.repository import (
    PACKAGES,
    ROOT,
    SOURCE_FOLDERS,
    SOURCES,
    python_files,
    read,
    statements,
)


@pytest.mark.parametrize("folder", SOURCE_FOLDERS)
def test_the_namespace_has_no_init_file(folder: str) -> None:
    """A chronosdb/__init__.py in one folder would hide the other four."""
    assert (ROOT / folder / "chronosdb").is_dir()
    assert not (ROOT / folder / "chronosdb" / "__init__.py").exists()


@pytest.mark.parametrize("package", PACKAGES)
def test_each_package_is_typed(package: str) -> None:
    assert (ROOT / package / "py.typed").exists()


# The node is an application and `common` is internal, so they export no names.
@pytest.mark.parametrize(
    "package", [name for name in PACKAGES if not name.endswith(("node", "common"))]
)
def test_exported_names_exist_and_are_unique(package: str) -> None:
    module = import_module(package.partition("/")[2].replace("/", "."))
    assert sorted(set(module.__all__)) == sorted(module.__all__)
    assert [name for name in module.__all__ if not hasattr(module, name)] == []


@pytest.mark.long
def test_every_module_has_a_docstring() -> None:
    assert [path for path in SOURCES if not ast.get_docstring(ast.parse(read(path)))] == []


@pytest.mark.parametrize("folder", SOURCE_FOLDERS)
def test_each_source_folder_has_a_readme(folder: str) -> None:
    assert (ROOT / folder / "README.md").read_text().startswith("# ")


@pytest.mark.long
def test_nothing_imports_from_a_test_file() -> None:
    """What tests share belongs in tests/support, or in a plain module beside them."""
    found = [
        (path, name)
        for path in python_files("tests", "bench")
        for name in imported_names(path)
        if re.match(r"(tests|\.)[\w.]*\.test_", name)
    ]
    # This module runs those tests again, on a real process.
    assert found == [("tests/process/specification.py", "tests.spec.test_programs.*")]


def imported_names(path: str) -> Iterator[str]:
    """Yield the dotted name of everything that a file imports. Relative ones begin with a dot."""
    for node in statements(ast.parse(read(path))):
        if isinstance(node, ast.Import):
            yield from (one.name for one in node.names)
        elif isinstance(node, ast.ImportFrom):
            module = "." * 2 * node.level + (node.module or "")
            yield from (f"{module}.{one.name}" for one in node.names)
