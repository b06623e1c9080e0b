"""The documentation's Python examples run in order against a cluster with AP and CP keyspaces."""

import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import IO

import pytest
import tomli_w

from kvbus.client import Client
from tests.live.local_cluster import local_cluster
from tests.programs import output_of, run_program
from tests.tidy.tree import CHECKOUT

RECIPES = "docs/guides/recipes.md"
KEYSPACES = {
    "default": {"mode": "ap"},
    "bank": {"mode": "cp"},
    "cache": {"mode": "cp"},
    "shop": {"mode": "cp", "placement": "tags"},
    "jobs": {"mode": "cp", "placement": "one"},
    "carts": {"typed": True},
}


@pytest.fixture(scope="module")
def addresses(tmp_path_factory) -> Iterator[list[str]]:
    with local_cluster(tmp_path_factory.mktemp("pages"), settings=tomli_w.dumps({"keyspaces": KEYSPACES})) as running:
        with Client(running.addresses, keyspace="bank") as client:
            client.put("account", "100")  # The tutorial writes this key with the command line.
        yield [address.removeprefix("tcp://") for address in running.addresses]


def examples(page: str, addresses: list[str]) -> list[str]:
    """Return a page's Python blocks, with the addresses of the test's cluster."""
    text = (CHECKOUT / page).read_text(encoding="utf-8")
    for written, real in zip(("127.0.0.1:7400", "127.0.0.1:7410"), addresses, strict=False):
        text = text.replace(written, real)
    blocks = re.findall(r"```python\n(.*?)```", text, re.DOTALL)
    assert ":74" not in "".join(blocks)
    return blocks


def endless_recipes(addresses: list[str]) -> list[str]:
    """Return the recipes that run until they are stopped. Each of them has its own test."""
    return [block for block in examples(RECIPES, addresses) if ".watch(" in block or "while True" in block]


def recipe_command(addresses: list[str], text: str) -> list[str]:
    """Return the command that runs the page's opening block and the endless recipe that contains ``text``."""
    (block,) = (block for block in endless_recipes(addresses) if text in block)
    return [sys.executable, "-u", "-c", examples(RECIPES, addresses)[0] + block]


@contextmanager
def recipe(addresses: list[str], text: str) -> Iterator[IO[str]]:
    with subprocess.Popen(recipe_command(addresses, text), stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process.stdout
        finally:
            process.terminate()


@pytest.mark.parametrize(
    "page",
    [
        "README.md",
        "docs/getting-started/tutorial.md",
        "docs/guides/python-client.md",
        RECIPES,
        "docs/guides/transactions.md",
        "docs/reference/queues.md",
        "docs/guides/counters-sets-maps.md",
    ],
)
def test_the_examples_run(addresses: list[str], page: str, tmp_path) -> None:
    program = "\n".join(block for block in examples(page, addresses) if block not in endless_recipes(addresses))
    output_of(sys.executable, "-c", program, cwd=tmp_path)


def test_first_put_and_get_of_the_protocol_print_the_documented_replies(addresses: list[str]) -> None:
    (program,) = examples("kvbus/wire/PROTOCOL.md", addresses)
    done = run_program(sys.executable, "-c", program, timeout=60)
    assert done.returncode == 0, done.stderr
    replies = "".join(re.findall(r"^# (.*\n)", program, re.MULTILINE))
    assert re.fullmatch(re.escape(replies).replace(re.escape("'...'"), ".+"), done.stdout), done.stdout


def test_configuration_recipe_follows_puts_and_deletes(addresses: list[str]) -> None:
    with Client(addresses, keyspace="bank") as client:
        client.put("config/rate", "10")
        with recipe(addresses, 'collection("config/")') as output:
            assert output.readline() == "the rate is 10\n"
            client.put("config/mode", "fast")  # This value is not JSON.
            client.delete("config/rate")
            assert next(line for line in output if line != "the rate is 10\n") == "the rate is 100\n"


def test_election_recipe_leads_again_after_losing_the_lock(addresses: list[str]) -> None:
    with Client(addresses, keyspace="bank") as client, recipe(addresses, 'lock("leader"') as candidate:
        first_term = candidate.readline()
        assert first_term.startswith("leading with fencing token")
        with recipe(addresses, 'watch("leader")') as follower:
            assert follower.readline() == "the leader is now b'10.0.0.7:8080'\n"
        client.delete("leader")
        assert next(line for line in candidate if line != first_term) == "no longer the leader\n"
        assert int(candidate.readline().split()[-1]) > int(first_term.split()[-1])
