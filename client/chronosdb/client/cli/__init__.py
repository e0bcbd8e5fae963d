"""The `chronos` command-line interface.

Each error is one line on stderr. `exits.Exit` lists the exit codes. `App`, `Group` and
`pass_app` give a plug-in command the shared options and output.
"""

from chronosdb.client.cli.app import main
from chronosdb.client.cli.context import App, Group, pass_app

__all__ = ["App", "Group", "main", "pass_app"]
