"""Commands start quickly: each imports only what it needs, and parses its arguments exactly as Typer does."""

import os
import sys
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import pytest
import typer
from typer.main import get_command

from kvbus.cli.plain_values import convert_plain_values
from tests.fake_node import FakeNode, FakeStore
from tests.fresh_interpreter import loaded_by
from tests.live.command_server import environment
from tests.programs import run_program

PROGRAM = """
import atexit, sys
atexit.register(lambda: print(*sys.modules, file=sys.stderr))
from kvbus.cli.entry import main
main()
"""
HEAVY = {"apscheduler", "asyncio", "kvbus_modes", "kvbus_storage", "pydantic", "rich", "starlette", "structlog"}


def run(*arguments):
    done = run_program(sys.executable, "-c", PROGRAM, *arguments, env=environment())
    assert done.returncode == 0, done.stderr
    return done.stdout, set(done.stderr.split())


def test_get_imports_no_heavy_library_and_no_other_command():
    store = FakeStore()
    store.put(b"greeting", b"hello", None)
    with FakeNode(store) as node:
        output, modules = run("get", "greeting", "--connect", node.address, "--r", "1")
    assert output == "hello"
    assert modules & HEAVY == set()
    assert {name for name in modules if name.startswith("kvbus.cli.") and name.count(".") > 2} == {
        "kvbus.cli.data.keys",
        "kvbus.cli.data.typed_output",
    }


def test_showing_a_vector_clock_imports_only_the_context_of_the_ap_mode():
    modules = loaded_by("from kvbus.plugins import token_clock; assert token_clock('ap', b'') == {}")
    assert {"importlib.metadata", "kvbus.ports.mode", "kvbus_modes.ap.mode"} & set(modules) == set()


def test_the_modes_load_no_pydantic():
    assert "pydantic" not in loaded_by("import kvbus_modes.ap.mode, kvbus_modes.cp.mode")


def test_the_list_of_commands_imports_no_command():
    output, modules = run("--help")
    assert "Get the value of a key." in output
    assert [name for name in modules if name.startswith("kvbus.cli.") and name.count(".") > 2] == []


class Colour(StrEnum):
    RED = "red"


def sample(
    text: str = "default",
    number: Annotated[int | None, typer.Option(ge=1, le=255)] = None,
    any_number: int = -1,
    colour: Colour = Colour.RED,
    path: Path | None = None,
    file: Annotated[Path | None, typer.Option(dir_okay=False)] = None,
    resolved: Annotated[Path | None, typer.Option(resolve_path=True)] = None,
    parsed: Annotated[str | None, typer.Option(parser=str.upper)] = None,
    several: list[str] | None = None,
): ...


def parse(arguments, is_fast):
    app = typer.Typer()
    app.command()(sample)
    command = get_command(app)
    if is_fast:
        convert_plain_values(command.params)
    try:
        return repr(command.make_context("sample", arguments).params)
    except typer.BadParameter as error:
        return error.format_message()


@pytest.mark.parametrize(
    "option", ["text", "number", "any-number", "colour", "path", "file", "resolved", "parsed", "several"]
)
def test_the_fast_path_gives_the_same_values_and_errors_as_typer(option):
    numbers = ["0", "1", "007", "255", "256", "-1", "+1", " 1", "1_0", "1.0", "٣", "9" * 5000]
    for value in [*numbers, "", "red", "RED", "\udcff", ".", "-", "no/such//file", os.devnull]:
        assert parse([f"--{option}", value], True) == parse([f"--{option}", value], False), value
