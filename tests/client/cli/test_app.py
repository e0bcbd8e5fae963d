"""Command lookup, and the exit behaviour of the `chronos` process."""

import os
import signal
import subprocess
import sys
from importlib.metadata import EntryPoint
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from chronosdb.client import Client, TopicInfo
from chronosdb.client.cli import app
from chronosdb.client.cli.app import chronos, run
from chronosdb.client.cli.exits import Exit
from chronosdb.node.configuration.setting_sources import COMMAND_VARIABLES

CHRONOS = str(Path(sys.executable).parent / "chronos")


@pytest.mark.long
def test_help_lists_commands_of_every_package(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["--help"]) == Exit.OK
    out = capsys.readouterr().out
    for name in ("topic", "publish", "consume", "get", "completion", "log"):
        assert f"\n  {name} " in out


@pytest.mark.long
def test_no_arguments_print_help_but_a_group_needs_a_subcommand(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert run([]) == Exit.OK
    assert "Commands:" in capsys.readouterr().out
    assert run(["topic"]) == Exit.USAGE
    assert capsys.readouterr().err == 'error: Missing command. See "chronos topic --help".\n'


def test_a_broken_plugin_does_not_affect_other_commands(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    broken = EntryPoint("broken", "chronosdb.no_such_module:x", "chronosdb.commands")
    monkeypatch.setattr(app, "entry_points", lambda **_: [broken])
    assert run(["--help"]) == Exit.OK
    assert "broken      (not available:" in capsys.readouterr().out
    assert run(["broken", "--help"]) == Exit.OK
    assert "not available: No module" in capsys.readouterr().out
    assert run(["broken"]) is Exit.ERROR
    assert 'error: "broken" is not available here: No module' in capsys.readouterr().err


def test_every_visible_option_has_help() -> None:
    commands = [chronos]
    while commands:
        command = commands.pop()
        options = [p for p in command.params if isinstance(p, click.Option) and not p.hidden]
        assert [p.name for p in options if not p.help] == [], command.name
        if isinstance(command, click.Group):
            ctx = click.Context(command)
            commands += [command.get_command(ctx, name) for name in command.list_commands(ctx)]


@pytest.mark.long
def test_no_list_of_commands_cuts_a_description_short() -> None:
    lines = []
    groups = [chronos]
    while groups:
        group = groups.pop()
        ctx = click.Context(group, terminal_width=78)
        lines += group.get_help(ctx).partition("\nCommands:\n")[2].splitlines()
        inner = [group.get_command(ctx, name) for name in group.list_commands(ctx)]
        groups += [command for command in inner if isinstance(command, click.Group)]
    assert [line for line in lines if line.endswith("...")] == []


def test_an_unknown_command_is_a_usage_error(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["topics"]) is Exit.USAGE
    assert capsys.readouterr().err.startswith(
        "error: No such command 'topics'. Did you mean 'topic' or 'top'?"
    )


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_scripts(shell: str) -> None:
    result = CliRunner().invoke(chronos, ["completion", shell])
    assert result.exit_code == 0
    assert "_CHRONOS_COMPLETE" in result.stdout


def test_the_node_ignores_cli_environment_variables() -> None:
    ours = {str(param.envvar) for param in chronos.params if param.envvar}
    shared = {"CHRONOS_TLS_CA"}
    assert ours - shared == COMMAND_VARIABLES - {"CHRONOS_CONFIG", "CHRONOS_TOKEN"}


@pytest.mark.long
def test_an_unreachable_node_prints_one_error_line() -> None:
    argv = [CHRONOS, "--server", "127.0.0.1:1", "--timeout", "0.2", "topic", "list"]
    done = subprocess.run(argv, capture_output=True, text=True, check=False, timeout=30)
    assert done.returncode in (Exit.UNREACHABLE, Exit.TRY_AGAIN)
    assert done.stdout == ""
    assert done.stderr.startswith("error: ")
    assert done.stderr.count("\n") == 1


@pytest.mark.long
def test_a_closed_pipe_is_silent() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb") as closed:
        done = subprocess.run(
            [CHRONOS, "--help"], stdout=closed, stderr=subprocess.PIPE, check=False, timeout=30
        )
    assert done.returncode == Exit.BROKEN_PIPE
    assert done.stderr == b""


@pytest.mark.long
@pytest.mark.parametrize(
    ("closed", "argv", "code", "message"),
    [
        (">&-", ("--help",), Exit.OK, ""),
        ("2>&-", ("completion", "fish"), Exit.OK, ""),
        ("<&-", ("topic", "delete", "orders"), Exit.USAGE, "stdin is not a terminal"),
    ],
)
def test_commands_run_with_closed_standard_streams(
    closed: str, argv: tuple[str, ...], code: Exit, message: str
) -> None:
    shell = ["/bin/sh", "-c", f'exec "$@" {closed}', "sh"]
    done = subprocess.run(
        [*shell, CHRONOS, *argv], capture_output=True, text=True, check=False, timeout=30
    )
    assert done.returncode == code
    assert message in done.stderr
    assert "bug" not in done.stderr


def test_ctrl_c_exits_silently_with_code_130(broker, monkeypatch, capsys) -> None:
    describe = Client.topic

    async def interrupted(db: Client, name: str) -> TopicInfo:
        signal.raise_signal(signal.SIGINT)
        return await describe(db, name)

    monkeypatch.setattr(Client, "topic", interrupted)
    reader, writer = os.pipe()
    # Closing the writer lets the abandoned thread end.
    with os.fdopen(reader) as stdin, os.fdopen(writer, "w"):
        monkeypatch.setattr(sys, "stdin", stdin)
        code = run(["publish", "orders", "--file", "-"], connect=broker.connect)
    assert code is Exit.INTERRUPTED
    assert capsys.readouterr().err == ""


def test_a_listing_of_jobs_takes_either_a_state_or_statuses(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert run(["group", "events", "t", "g", "--state=running", "--status=failed"]) == Exit.USAGE
    assert "either --state or --status" in capsys.readouterr().err
