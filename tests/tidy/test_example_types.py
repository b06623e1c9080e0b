"""The Python examples of the manual and of ``examples/`` pass a type check."""

import re
import sys

import pytest

from tests.programs import run_program
from tests.tidy.tree import CHECKOUT

pytestmark = pytest.mark.tier("nightly")


APPLICATION = """
from typing import assert_type
from kvbus import AsyncClient, AsyncTransaction, Client, ClientError, GetReply, PutReply
from kvbus.testing import Cluster

async def count(t: AsyncTransaction) -> int:
    return len(await t.get("a") or b"")

async def application(cluster: Cluster, client: AsyncClient) -> None:
    assert_type(cluster.client(), Client)
    assert_type(cluster.client().delete_many([], raise_on_error=True), list[PutReply])
    assert_type(await client.get_many([], raise_on_error=True), list[GetReply])
    assert_type(await client.put_many({}), list[PutReply])
    assert_type(await client.put_many({}, raise_on_error=False), list[PutReply | ClientError])
    assert_type(cluster.client().collection("a/", list[int]).get(("acme", 7)), list[int] | None)
    assert_type((await client.collection("a/", str).page()).items[0].value, str)
    assert_type(await client.transact(count, fence=client.semaphore("a", 2, ttl_ms=100)), int)
    await client.collection("a/", int).put_many({("acme", 7): 1})
    with cluster.client().collection("a/", int).mirror() as mirror:
        assert_type(mirror.get("a"), int | None)
    assert_type(await client.transact(count, id="1"), int | None)
    assert_type(await client.transact(count, id="1", result_type=int), int)
    assert_type(await client.transact(lambda t: t.keyspace), str)
"""


def program_of(page):
    """Return a page's Python blocks at their line numbers. Blocks that only list decorators are left out."""
    parts = re.split(r"(?s)```python\n(?!@pytest.mark.kvbus)(.*?)```", page)
    return "".join("\n" + part if number % 2 else "\n" * part.count("\n") for number, part in enumerate(parts))


def test_examples_pass_mypy(tmp_path):
    pages = [CHECKOUT / "README.md", CHECKOUT / "kvbus/wire/PROTOCOL.md", *(CHECKOUT / "docs").rglob("*.md")]
    programs = {path: program_of(path.read_text(encoding="utf-8")) for path in pages}
    programs |= {path: path.read_text(encoding="utf-8") for path in (CHECKOUT / "examples").glob("*.py")}
    (tmp_path / "application.py").write_text(APPLICATION)
    for path, program in programs.items():
        if program.strip():
            # mypy checks the uses of an argument only if it has an annotation.
            typed = re.sub(r"(def test_\w+\(\w*cluster)\b", r"\1: Cluster", program)
            name = re.sub(r"\W", "_", str(path.relative_to(CHECKOUT)))
            (tmp_path / f"{name}.py").write_text(f"{typed}\nfrom kvbus.testing import Cluster\n", encoding="utf-8")
    assert len(list(tmp_path.iterdir())) > 12
    options = ["--check-untyped-defs", "--allow-redefinition", "--follow-imports=silent", "--ignore-missing-imports"]
    options += ["--disable-error-code=var-annotated", "--disable-error-code=used-before-def"]
    cache = f"--cache-dir={CHECKOUT / '.mypy_cache/examples'}"
    result = run_program(sys.executable, "-m", "mypy", *options, cache, ".", cwd=tmp_path, timeout=110)
    assert result.returncode == 0, result.stdout + result.stderr
