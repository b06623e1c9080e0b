"""The steps of "Adding an operation" and "Writing a layer" in CONTRIBUTING.md work on a copy of the source."""

import builtins
import re
import shutil
import subprocess
import sys
from textwrap import dedent, indent

import pytest

from tests.tidy.tree import CHECKOUT, SHIPPED, sources

pytestmark = pytest.mark.tier("data")


PAGE = (CHECKOUT / "CONTRIBUTING.md").read_text(encoding="utf-8")
TEXT, LAYER_TEXT = (
    PAGE.split(f"## {title}")[1].split("\n## ")[0] for title in ("Adding an operation", "Writing a layer")
)
PROGRAM = """
import asyncio
from kvbus.core.keyspace import Keyspace
from kvbus.testing.harness.simulated import SimulatedCluster

async def read():
    async with cluster.async_client() as client:
        return await asyncio.gather(client.strlen("word"), client.strlen("word", stale=True), client.strlen("none"))

cluster = SimulatedCluster(3, {"default": Keyspace(name="default", mode="cp", n=3, r=2, w=2)})
cluster.client().put("word", "hello")
cluster.wait_converged()
with cluster.client().pipeline() as pipeline:
    ticket = pipeline.strlen("word")
print([cluster.client(name).strlen("word") for name in cluster.names], ticket.result(), asyncio.run(read()))
"""
LAYER_PROGRAM = """
import asyncio
from kvbus.core.keyspace import Keyspace
from kvbus.testing.harness.simulated import SimulatedCluster

async def read():
    async with cluster.async_client() as client:
        return await client.collection("n/", int).require("a")

cluster = SimulatedCluster(3, {"default": Keyspace(name="default", mode="cp", n=3, r=2, w=2)})
numbers = cluster.client().collection("n/", int)
numbers.put("a", 7)
print(numbers.require("a"), asyncio.run(read()))
"""


def replace(path, pattern, new):
    """Replace the only match of ``pattern``. ``new`` receives the matched text."""
    text, count = re.subn(pattern, lambda match: new(match[0]), path.read_text(encoding="utf-8"), flags=re.MULTILINE)
    assert count == 1, f"{path.name} has {count} matches of {pattern}; update CONTRIBUTING.md"
    path.write_text(text, encoding="utf-8")


def side(hunk, sign):
    return "".join(line[1:] for line in hunk.splitlines(keepends=True) if line[0] in (" ", sign))


def python(folder, *arguments):
    return subprocess.run([sys.executable, *arguments], cwd=folder, capture_output=True, text=True, check=False)


@pytest.fixture
def source(tmp_path):
    for package in (".ci", "kvbus", "modes/kvbus_modes"):
        shutil.copytree(CHECKOUT / package, tmp_path / package.rpartition("/")[2])
    shutil.copy(CHECKOUT / "pyproject.toml", tmp_path)
    return tmp_path


def test_the_steps_add_a_working_operation(source):
    blocks = re.findall(r"(?ms)^\d\. [^\n]*?`(?:modes/)?(\S+\.py)`[^\n]*\n\n +```\w+\n(.*?)^ +```", TEXT)
    (table, entry), (calls, diff), (requests, function) = ((source / path, dedent(code)) for path, code in blocks)
    replace(table, r"^OPERATIONS: .*\{\n", lambda start: start + entry)
    for hunk in re.split(r"@@.*\n", diff):
        replace(calls, f"^{re.escape(side(hunk, '-'))}", lambda _, hunk=hunk: side(hunk, "+"))
    replace(requests, r"\Z", lambda _: function)
    for path, body in re.findall(r"\| `(\S+\.py)` \| `(.*)` \|", TEXT):
        method = f"    def strlen(self, key, **options):\n        {body}\n\n"
        replace(source / path, r"^(    @.*\n)?    def members\(", lambda line, method=method: method + line)
    assert python(source, ".ci/twins.py").stderr == ""
    run = python(source, "-c", PROGRAM)
    assert run.stdout == "[5, 5, 5] 5 [5, 5, 0]\n", run.stderr


def test_a_method_in_one_file_reaches_both_collections(source):
    path, method = re.search(r"(?s)`(\S+\.py)`[^\n]*\n\n```python\n(.*?)```", LAYER_TEXT).groups()
    replace(source / path, r"^    async def entry\(", lambda line: f"{indent(method, '    ')}\n{line}")
    check = python(source, ".ci/twins.py", "--check")
    assert (check.returncode, check.stderr) == (1, "Some blocking twins are outdated; run make twins: collection.py\n")
    assert python(source, ".ci/twins.py").stderr == ""
    run = python(source, "-c", LAYER_PROGRAM)
    assert run.stdout == "7 7\n", run.stderr


def test_a_twin_keeps_nothing_of_asyncio(source):
    (source / "kvbus/client/layers/first.py").write_text(
        'async def first(items):\n    """Return one.\n\n    With asyncio, pass "x".\n    """\n'
        "    return await anext(aiter(items))\n"
    )
    assert python(source, ".ci/twins.py").stderr == ""
    twin = (source / "kvbus/client/sync/first.py").read_text()
    assert twin.endswith('def first(items):\n    """Return one."""\n    return next(iter(items))\n')


def test_the_files_and_names_exist():
    prose = re.sub(r"(?s)```.*?```", "", TEXT + LAYER_TEXT)
    assert [path for path in re.findall(r"`(\S+/\S+)`", prose) if not (CHECKOUT / path).exists()] == []
    words = {word for source in sources(*SHIPPED) for word in re.findall(r"\w+", source.text)}
    assert {word for name in re.findall(r"`([\w.]+)`", prose) for word in name.split(".")} - words <= {
        "strlen",
        *dir(builtins),
    }
