"""The layout of `chronos-node --help`."""

from typing import Final, override

import click

#: The options that most nodes need, in the order in which the help shows them.
_USUAL: Final = (
    "--data-dir",
    "--listen",
    "--http",
    "--workers",
    "--retention",
    "--log-level",
    "--tls-cert",
    "--tls-key",
    "--admin-token-file",
    "--insecure-i-know",
    "--config",
    "--print-config",
    "--version",
    "--help",
)


class NodeCommand(click.Command):
    """A command whose help lists the usual options before all others."""

    @override
    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        records = {
            param.opts[0]: record
            for param in self.get_params(ctx)
            if (record := param.get_help_record(ctx)) is not None
        }
        with formatter.section("Usual options"):
            formatter.write_dl([records.pop(flag) for flag in _USUAL])
        with formatter.section("Further options"):
            formatter.write_dl(list(records.values()))
