"""`chronos completion`: the script that completes commands and options in a shell."""

from __future__ import annotations

from typing import Final

import click
from click.shell_completion import get_completion_class

from chronosdb.client.cli.output import Output

COMPLETION_VARIABLE: Final = "_CHRONOS_COMPLETE"


#: The \b marker stops click from rewrapping the paragraph after it.
_HELP: Final = """\
Print the tab-completion script for a shell.

\b
bash, zsh:  eval "$(chronos completion bash)"        in ~/.bashrc or ~/.zshrc
fish:       chronos completion fish | source         in config.fish
"""


@click.command(help=_HELP)
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def completion(context: click.Context, shell: str) -> None:
    """Print the completion script for `shell`."""
    script = get_completion_class(shell)
    assert script is not None
    root = context.find_root().command
    Output().write(script(root, {}, "chronos", COMPLETION_VARIABLE).source())
