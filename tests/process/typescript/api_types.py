"""Generates the TypeScript client's types. As a program, it rewrites their file."""

import subprocess
from pathlib import Path

from chronosdb.node.frontends.http.application import openapi_json

PACKAGE = Path(__file__).parents[3] / "client/typescript"
TYPES = PACKAGE / "src/openapi.ts"


def generate() -> bytes:
    command = ["node", PACKAGE / "scripts/types.mjs"]
    return subprocess.check_output(command, input=openapi_json(), timeout=120)


if __name__ == "__main__":
    TYPES.write_bytes(generate())
