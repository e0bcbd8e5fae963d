"""Confirmation prompts for destructive commands."""

import sys

import click

yes_option = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")


def confirm(question: str, *, yes: bool) -> None:
    """Prompt for confirmation unless `yes` is set.

    Raises:
        UsageError: stdin is not a terminal.
        Abort: the user declined.
    """
    if yes:
        return
    if not sys.stdin.isatty():
        raise click.UsageError(
            f"{question} Cannot prompt: stdin is not a terminal. Pass --yes to confirm."
        )
    click.confirm(question, abort=True, err=True)
