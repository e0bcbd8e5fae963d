"""The TypeScript client, packed and installed as its manual says: its exports, and a program."""

import json
import shutil
import subprocess
from collections.abc import Iterator
from functools import cache, partial
from importlib.metadata import distribution
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.parse import unquote, urlsplit

from tests.released.breaks import unlisted, upgraded
from tests.released.compare import Facts, broken, confirmed
from tests.released.nodes import HTTP, PATIENCE, new_site, running

QUIETLY = ("--ignore-scripts", "--no-audit", "--no-fund", "--prefer-offline")
#: Prints what the installed package declares, by exported name.
EXPORTS = """
const ts = require("./source/node_modules/typescript");
const file = require.resolve("chronosdb").replace(/\\.js$/, ".d.ts");
const options = { strict: true, module: ts.ModuleKind.Node16, target: ts.ScriptTarget.ES2022 };
const program = ts.createProgram([file], { ...options, typeRoots: ["source/node_modules/@types"] });
const checker = program.getTypeChecker(), found = {};
const isGiven = /(Options|Filter|Selection)$|^New|^(Due|Lookup)$/, isPlumbing = /^(#|__|with$)/;
const required = ({ parameters }) => parameters.flatMap(({ valueDeclaration: one }, n) =>
  checker.isOptionalParameter(one) ? [] : [`argument ${n + 1}`]);
const callable = (path, [call]) => call && (found[path + "()"] = { "(required)": required(call) });
for (const name of checker.getExportsOfModule(checker.getSymbolAtLocation(program.getSourceFile(file)))) {
  const symbol = name.flags & ts.SymbolFlags.Alias ? checker.getAliasedSymbol(name) : name;
  const type = checker.getDeclaredTypeOfSymbol(symbol), path = name.name;
  const isObject = !type.isUnion() && !(type.flags & ts.TypeFlags.StringLike);
  const members = !isObject ? [] : type.getProperties().filter((one) => !isPlumbing.test(one.name));
  const words = type.isUnion() ? type.types.filter((one) => one.isStringLiteral()) : [];
  found[path] = { "(has)": [...members.map((one) => one.name), ...words.map((one) => one.value)].sort() };
  if (isGiven.test(path))
    found[path]["(required)"] = members.filter((one) => !(one.flags & ts.SymbolFlags.Optional)).map((one) => one.name);
  else for (const one of members) callable(`${path}.${one.name}`, checker.getTypeOfSymbol(one).getCallSignatures());
  if (path in require("chronosdb")) {
    const value = checker.getTypeOfSymbol(symbol);
    callable(path, [...value.getCallSignatures(), ...value.getConstructSignatures()]);
  }
}
console.log(JSON.stringify(found));
"""


def check(release: Path) -> Iterator[str]:
    then = json.loads((release / "typescript.json").read_text())["exports"]
    yield from unlisted(broken(then, record()))
    folder = Path(_project().name)
    (folder / "program.mts").write_text(upgraded(release / "program.mts"))
    flags = "--strict --skipLibCheck --module node16 --target es2022 --lib es2022 --types node"
    flags += " --typeRoots source/node_modules/@types program.mts"
    _run(folder, "source/node_modules/.bin/tsc", *flags.split())
    yield from confirmed("the TypeScript program", partial(_program, folder))


@cache
def record() -> Facts:
    return json.loads(_run(Path(_project().name), "node", "--eval", EXPORTS))


def lacking() -> str:
    """What the check needs, and does not find."""
    if not (shutil.which("node") and shutil.which("npm")):
        return "Node and npm"
    return "" if _checkout() else "a version that was installed from a checkout"


def _checkout() -> Path | None:
    origin = json.loads(distribution("chronosdb").read_text("direct_url.json") or "{}")
    path = Path(unquote(urlsplit(origin.get("url", "")).path))
    return path if "dir_info" in origin and path.is_dir() else None


@cache
def _project() -> TemporaryDirectory[str]:
    """A folder that has the package. The checkout is only read."""
    project = TemporaryDirectory()
    folder = Path(project.name)
    original = _checkout() / "client" / "typescript"
    source = folder / "source"
    shutil.copytree(original, source, ignore=shutil.ignore_patterns("node_modules", "dist", "test"))
    if (original / "node_modules" / ".bin" / "tsc").exists():
        (source / "node_modules").symlink_to(original / "node_modules")
    else:
        _run(source, "npm", "ci", *QUIETLY)
    _run(source, "npm", "pack")
    (folder / "package.json").write_text("{}")
    _run(folder, "npm", "install", *QUIETLY, *map(str, source.glob("*.tgz")))
    return project


def _program(folder: Path) -> list[str]:
    with new_site("single", token="only-for-this-program") as site, running(site):
        _run(folder, "node", "program.mjs", f"http://{site.address(HTTP)}", site.token)
    return []


def _run(folder: Path, *command: str) -> str:
    done = subprocess.run(
        command, cwd=folder, capture_output=True, text=True, timeout=3 * PATIENCE, check=False
    )
    if done.returncode:
        said = (done.stdout + done.stderr)[-3000:]
        raise RuntimeError(f"{' '.join(command[:2])}: exit code {done.returncode}\n{said}")
    return done.stdout
