"""The examples in docs/reference/histories.md run and print the output shown, and its table lists every field."""

import os
import re
import subprocess
import sys
from dataclasses import fields
from pathlib import Path

import pytest

from kvbus.testing import Operation
from tests.programs import run_program
from tests.tidy.tree import CHECKOUT

_PAGE = (CHECKOUT / "docs/reference/histories.md").read_text(encoding="utf-8")
_FILES = dict(re.findall(r"```json (\S+)\n(.*?)```", _PAGE, re.DOTALL))
_RUNS: list[tuple[str, str, str]] = re.findall(
    r"```console exits with (\d)\n\$ kvbus ([^\n]+)\n(.*?)```", _PAGE, re.DOTALL
)
_PATH = os.pathsep.join(str(CHECKOUT / package) for package in (".", "modes", "storage"))
_ENVIRONMENT = {**os.environ, "PYTHONPATH": _PATH}


def test_each_example_file_has_a_command() -> None:
    assert list(_FILES) == [command.split()[1] for _, command, _ in _RUNS] == ["stale.jsonl"]


@pytest.mark.parametrize(("code", "command", "printed"), _RUNS, ids=_FILES)
def test_an_example_prints_what_the_page_shows(code: str, command: str, printed: str, tmp_path: Path) -> None:
    for name, content in _FILES.items():
        (tmp_path / name).write_text(content, encoding="utf-8")
    environment = {name: value for name, value in _ENVIRONMENT.items() if name != "COLUMNS"}
    done = run_program(sys.executable, "-m", "kvbus", *command.split(), cwd=tmp_path, env=environment)
    assert [line.rstrip() for line in done.stdout.splitlines()] == printed.splitlines()
    assert (done.returncode, done.stderr) == (int(code), "")


def test_the_table_has_every_field_of_an_operation() -> None:
    named = re.findall(r"^\| `(\w+)` \| [a-z, ]+ \|", _PAGE, re.MULTILINE)
    assert set(named) == {field.name for field in fields(Operation)}


def test_the_recorders_example_runs(tmp_path: Path) -> None:
    (example,) = re.findall(r"```python\n(.*?)```", _PAGE, re.DOTALL)
    subprocess.run([sys.executable, "-c", example], cwd=tmp_path, env=_ENVIRONMENT, check=True)
    assert (tmp_path / "mine.jsonl").read_text(encoding="utf-8").count("\n") == 2
