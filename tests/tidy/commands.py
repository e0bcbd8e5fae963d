"""Checks that a command line names only commands and options that exist."""

import re

import click

from chronosdb.client.cli.app import chronos
from chronosdb.node.configuration.config import node_command
from tests.tidy.repository import read


def unknown_word(command: click.Command, words: list[str]) -> str | None:
    """Return the first unknown subcommand or option, or None."""
    context = click.Context(command)
    known = {option for param in command.params for option in (*param.opts, *param.secondary_opts)}
    for position, word in enumerate(words):
        if word.startswith("--") and word.partition("=")[0] not in {*known, "--help"}:
            return word
        if isinstance(command, click.Group) and not word.startswith("-"):
            inner = command.get_command(context, word)
            if inner is not None:
                return unknown_word(inner, words[position + 1 :])
            if position == 0:
                return word
    return None


def problem(words: list[str]) -> str | None:
    """Return the first unknown word of a make, chronos or chronos-node command, or None."""
    if words[0] == "make":
        targets = re.findall(r"^([a-z-]+):", read("Makefile"), re.MULTILINE)
        return next((word for word in words[1:] if "=" not in word and word not in targets), None)
    root = chronos if words[0] == "chronos" else node_command(print, print)
    return unknown_word(root, words[1:])
