"""The documentation's Python examples run in order against a cluster with AP and CP keyspaces."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvbus.client import Client
from kvbus.local.temporary import TemporaryCluster

CHECKOUT = Path(__file__).resolve().parents[2]
KEYSPACES = {
    "default": {"mode": "ap"},
    "bank": {"mode": "cp"},
    "shop": {"mode": "cp", "placement": "tags"},
    "carts": {"typed": True},
}


@pytest.fixture(scope="module")
def addresses() -> Iterator[list[str]]:
    with TemporaryCluster(keyspaces=KEYSPACES) as running:
        with running.cluster_client(keyspace="bank") as client:
            client.put("account", "100")  # The tutorial writes this key with the command line.
        yield [node.client.removeprefix("tcp://") for node in running.nodes.values()]


@pytest.mark.parametrize(
    "page",
    [
        "README.md",
        "docs/getting-started/tutorial.md",
        "docs/guides/python-client.md",
        "docs/guides/recipes.md",
        "docs/guides/transactions.md",
        "docs/guides/counters-sets-maps.md",
    ],
)
def test_the_examples_run(addresses: list[str], page: str) -> None:
    text = (CHECKOUT / page).read_text(encoding="utf-8")
    program = "\n".join(re.findall(r"```python\n(.*?)```", text, re.DOTALL))
    for written, real in zip(("127.0.0.1:7400", "127.0.0.1:7410"), addresses, strict=False):
        program = program.replace(written, real)
    assert ":74" not in program
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def test_queue_recipe_runs_each_job_once_even_after_a_worker_dies(addresses: list[str]) -> None:
    text = (CHECKOUT / "docs/guides/recipes.md").read_text(encoding="utf-8")
    opening, queue = (
        re.findall(r"```python\n(.*?)```", part, re.DOTALL)[0] for part in text.split("## A queue of jobs")
    )
    worker = opening + queue.replace('client.put("job/17", "resize cat.png")', "").replace("break", "continue")
    worker = worker.replace("127.0.0.1:7400", addresses[0]).replace("127.0.0.1:7410", addresses[1])
    with Client(addresses, keyspace="bank") as client:
        client.put("job/1", "of the dead")
        client.cas("job/1/claim", "a dead worker", rev=0, ttl_ms=3000)
        command = [sys.executable, "-u", "-c", worker]
        workers = [subprocess.Popen(command, stdout=subprocess.PIPE, text=True) for _ in range(2)]
        try:
            client.put_many({f"job/{number}": f"{number}" for number in range(2, 12)}, raise_on_error=True)
            for _ in client.watch("job/", beat_s=0.5):
                if not [*client.scan("job/")]:
                    break
        finally:
            for each in workers:
                each.terminate()
        done = [line for each in workers for line in each.communicate()[0].splitlines()]
    assert sorted(done) == sorted(f"doing {work!r}" for work in [b"of the dead", *(b"%d" % n for n in range(2, 12))])
