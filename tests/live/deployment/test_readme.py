"""The README's transcript runs as written, and the console starts on its cluster. ``.ci/release`` runs these tests."""

import re
import shlex
import subprocess
import sys
from pathlib import Path
from time import monotonic, sleep
from urllib.parse import urljoin

import pytest

from tests.live.local_cluster import open_here
from tests.live.ports import free_base_port
from tests.tidy.tree import CHECKOUT

pytestmark = pytest.mark.long
_KVBUS = Path(sys.executable).with_name("kvbus")
_PATIENCE_SECONDS = 30
# Clocks and contexts depend on which node coordinates a write, and tables pad their cells.
_VARYING = re.compile(r"D\(.*\)|--ctx \S+|─+")


def steps(folder, port):
    """Return each kvbus command with its expected output. Only the directory and the ports differ from the page."""
    page = (CHECKOUT / "README.md").read_text(encoding="utf-8")
    text = "".join(re.findall(r"```console\n(.*?)```", page, re.DOTALL))
    # The page omits the demo's long output.
    text = re.sub(r"(\$ kvbus demo.*\n)", r"\1…\n", text)
    text = re.sub(r"(?<=127\.0\.0\.1:)74(\d\d)", lambda found: str(port + int(found[1])), text)
    text = text.replace("cluster up", f"cluster up --base-port {port}").replace("/tmp/kv", str(folder))
    return re.findall(r"^\$ kvbus (?!ui\b)(.*)\n((?:(?!\$).*\n)*)", text, re.MULTILINE)


def matches(expected, output):
    """Return whether ``output`` is the expected text, in which … stands for anything."""
    wanted, printed = (" ".join(_VARYING.sub("", text).split()) for text in (expected, output))
    return re.fullmatch(".*".join(re.escape(part.strip()) for part in wanted.split("…")), printed) is not None


def run(command):
    arguments = shlex.split(command, comments=True)
    # The page shows a terminal, where get prints a table.
    table = ["-o", "table"] if arguments[0] == "get" else []
    return subprocess.run(
        [_KVBUS, *arguments, *table], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
    )


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("KVBUS_DIR", str(tmp_path / "kv"))
    yield tmp_path / "kv"
    run("cluster down")


def test_the_transcript_runs_as_written(folder):
    transcript = steps(folder, free_base_port(3))
    assert {"cluster", "put", "get", "partition", "heal"} <= {command.split()[0] for command, _ in transcript}
    for command, expected in transcript:
        done = run(command)
        give_up = monotonic() + _PATIENCE_SECONDS
        while "# repeat" in command and not matches(expected, done.stdout) and monotonic() < give_up:
            done = run(command)
        assert done.returncode == 0, f"{command}\n{done.stdout}"
        assert matches(expected, done.stdout), f"{command}\n{done.stdout}"
        if wait := re.search(r"links go down within (\d+) s", expected):
            sleep(int(wait[1]) + 1)


def test_the_console_serves_its_page_and_every_file_that_the_page_loads(folder):
    assert run(f"cluster up --nodes 1 --base-port {free_base_port(1)}").returncode == 0
    with subprocess.Popen([_KVBUS, "ui", "--listen", "127.0.0.1:0"], stdout=subprocess.PIPE, text=True) as console:
        try:
            pending, loaded = [console.stdout.readline().partition("#")[0].strip()], set()
            while pending:
                url = pending.pop()
                loaded.add(url)
                with open_here(url, timeout=_PATIENCE_SECONDS) as response:
                    names = re.findall(r'(?:src=|href=|from )"([\w./-]+\.(?:js|css|svg))"', response.read().decode())
                pending += {urljoin(url, name) for name in names} - loaded
        finally:
            console.terminate()
    assert {Path(url).suffix for url in loaded} >= {".js", ".css"}
