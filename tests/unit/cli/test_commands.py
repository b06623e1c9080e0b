"""The list of commands, their help, and the top-level error handler."""

import re
import sysconfig
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from typer.main import get_command
from typer.testing import CliRunner

from kvbus.cli.error_handling import one_line_for_each_error
from kvbus.cli.main import app
from kvbus.errors import ConfigError
from kvbus.security.new_keys import add_client, make_cluster
from tests.programs import output_of


def shown(*arguments: str) -> str:
    """Return a command's output on one line, without box-drawing characters."""
    return " ".join(re.sub("[│╭╮╰╯─]", " ", CliRunner().invoke(app, arguments).output).split())


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("set", "put"),
        ("GET", "get"),
        ("help", "--help"),
        ("DEL", "delete"),
        ("rm", "delete"),
        ("ls", "scan"),
        ("keys", "scan"),
        ("up", "cluster up"),
        ("bgsave", "backup"),
        ("MULTI", "txn"),
    ],
)
def test_command_from_another_system_suggests_the_kvbus_equivalent(typed: str, meant: str) -> None:
    assert f"No such command '{typed}'. Did you mean '{meant}'?" in shown(typed, "a")


def test_help_shows_the_defaults() -> None:
    output = shown("cluster", "up", "--help")
    assert re.findall(r"\[default: (\w+)\]", output) == ["3", "ap", "7400", "table"]


def commands(group: Any, *before: str) -> Iterator[list[str]]:
    """Yield the words of every command and command group under ``group``."""
    yield [*before]
    for name, command in getattr(group, "commands", {}).items():
        yield from commands(command if before else group.load(name), *before, name)


def test_help_shows_no_python_types_and_fits_80_columns(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    kvbus: Any = get_command(app)
    known = list(commands(kvbus))
    assert ["cluster", "up"] in known
    for words in known:
        kvbus.main([*words, "--help"], "kvbus", standalone_mode=False)
        output = capsys.readouterr().out
        assert "Show this message" in output, words
        assert re.findall(r"<(?:bool|str|path|int|float)\b.*?>", output) == [], words
        assert [line for line in output.splitlines() if len(line) > 80 or line.endswith("…")] == [], words


def test_help_paragraphs_wrap_at_the_terminal_width() -> None:
    output = CliRunner().invoke(app, ["cluster", "up", "--help"], env={"COLUMNS": "200"}).output
    assert "The cluster keeps its data, and it keeps every setting that you do not override with an option." in output


def test_bash_completes_commands_and_options() -> None:
    kvbus = f"{sysconfig.get_path('scripts')}/kvbus"
    script = f"""eval "$({kvbus} --show-completion bash)"
        COMP_WORDS=(kvbus stat) COMP_CWORD=1; _kvbus_completion {kvbus}; echo "${{COMPREPLY[@]}}"
        COMP_WORDS=(kvbus status --dead) COMP_CWORD=2; _kvbus_completion {kvbus}; echo "${{COMPREPLY[@]}}\""""
    output = output_of("bash", "-c", script)
    assert output.splitlines() == ["status", "--deadline-ms"]


@pytest.mark.parametrize(
    ("error", "line"),
    [
        (ConfigError("wrong; do that"), "kvbus: wrong; do that\n"),
        (PermissionError(13, "Permission denied", "/x"), "kvbus: /x: Permission denied; fix that first\n"),
        (ValueError("two\nlines"), "kvbus: this is a bug, please report it: ValueError: two lines ("),
    ],
)
def test_each_error_is_one_line(error: Exception, line: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="1"), one_line_for_each_error():
        raise error
    message = capsys.readouterr().err
    assert message.startswith(line)
    assert message.count("\n") == 1


def test_ctrl_c_exits_silently(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="130"), one_line_for_each_error():
        raise KeyboardInterrupt
    assert capsys.readouterr() == ("", "")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--role", "read"], "give the client's name"),
        (["--ks", "cart"], "give the client's name"),
        (["shop", "--replace", "--role", "read"], "shop keeps its role and keyspaces"),
        (["shop", "--drop-old", "--ks", "cart"], "shop keeps its role and keyspaces"),
    ],
)
def test_keygen_rejects_a_role_that_it_would_ignore(arguments: list[str], message: str, tmp_path: Path) -> None:
    make_cluster(tmp_path)
    add_client(tmp_path, "shop", "write", [])
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    assert message in shown("keygen", "--keys", str(tmp_path), *arguments)
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before
