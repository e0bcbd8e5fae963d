"""The `chronos` command-line interface.

Each error is one line on stderr. `exits.Exit` lists the exit codes.
"""

from __future__ import annotations

from chronosdb.client.cli.app import main

__all__ = ["main"]
