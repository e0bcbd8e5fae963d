"""The layout of `chronos-node --help`."""

from typing import Final, override

import click

from chronosdb.node.configuration.removed import explain_removal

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
    """A command whose help lists the usual options first, and which knows the removed ones."""

    @override
    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            if removal := explain_removal(error.option_name, "the command line"):
                raise click.UsageError(removal, ctx) from None
            raise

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
