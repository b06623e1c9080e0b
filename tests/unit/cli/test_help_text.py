"""The layout and wording of ``--help``."""

import json

from typer.testing import CliRunner

from kvbus.cli.main import app


def help_of(command):
    return CliRunner().invoke(app, [command, "--help"], env={"COLUMNS": "200"}).stdout


def test_the_example_history_has_one_json_object_per_line():
    lines = [line for line in help_of("check-history").splitlines() if line.strip().startswith("{")]
    assert [json.loads(line).get("op") for line in lines] == [None, "put", "get"]


def test_the_context_option_names_the_effect_of_its_command():
    assert "it covers are deleted" in help_of("delete")
    assert "Versions written since then are kept" in help_of("put")
