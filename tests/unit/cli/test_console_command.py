"""The options of ``kvbus ui``, and the files that it serves."""

import re
from importlib.resources import files

from typer.testing import CliRunner

from kvbus.cli.main import app


def test_non_loopback_address_needs_insecure(tmp_path):
    done = CliRunner().invoke(app, ["ui", "--listen", "0.0.0.0:7480", "--dir", str(tmp_path)])
    assert (done.exit_code, "SSH tunnel" in done.output) == (1, True)


def test_scripts_never_parse_markup():
    scripts = [file for file in (files("kvbus.cli.serve.console") / "static").iterdir() if file.name.endswith(".js")]
    sinks = re.compile(r"innerHTML|outerHTML|insertAdjacentHTML|document\.write|DOMParser")
    assert scripts
    assert [file.name for file in scripts if sinks.search(file.read_text(encoding="utf-8"))] == []
