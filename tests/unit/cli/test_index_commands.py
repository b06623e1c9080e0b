"""``kvbus index``, and the indexes in the status, in the metrics and in dumps."""

import json
import re
import shlex
from dataclasses import dataclass
from runpy import run_path

import pytest

from kvbus import Client, IndexNotReady
from kvbus.cli.data import index as commands
from kvbus.cli.status import command as status
from kvbus.runtime.metrics import NodeCollector
from tests.sim.support.indexes import cp_cluster
from tests.sim.support.surveys import survey_of
from tests.tidy.tree import CHECKOUT
from tests.unit.cli.simulated_commands import connect_commands, kvbus


@dataclass
class Ticket:
    status: str | None
    rank: int


@pytest.fixture
def cluster(monkeypatch):
    with cp_cluster() as cluster:
        connect_commands(cluster, monkeypatch)
        monkeypatch.setattr(commands, "sleep", cluster.sleep)
        monkeypatch.setattr(commands, "monotonic", cluster.now)
        for module in (commands, status):
            monkeypatch.setattr(module, "survey_cluster", lambda *_, **__: survey_of(cluster.world))
        yield cluster


@pytest.fixture
def tickets(cluster):
    tickets = cluster.client().collection("t/", Ticket, hash_tag=True)
    states = {"a": "open", "b": "open", "c": "open", "d": "42", "e": None, "f": "null"}
    tickets.put_many({("acme", key): Ticket(state, -rank) for rank, (key, state) in enumerate(states.items())})
    tickets.put((7, "a"), Ticket("open", 1))
    return tickets


@pytest.fixture
def index(tickets):
    index = tickets.index("status", "rank")
    assert index.id in kvbus("index", "add", index.definition)
    return index


def as_json(*arguments):
    return json.loads(kvbus(*arguments, "-o", "json"))


def test_command_in_the_error_adds_the_index_that_the_collection_needs(tickets):
    with pytest.raises(IndexNotReady) as caught:
        tickets.index("rank").count()
    kvbus(*shlex.split(caught.value.message.partition("run: kvbus ")[2]))
    assert tickets.index("rank").count(deadline_ms=50) == 7


@pytest.mark.parametrize(
    ("words", "names"),
    [
        ("--tag acme open", "cba"),
        ("--tag acme open --reverse --limit 2", "ab"),
        ("--tag acme open --start -1", "ba"),
        ("--tag acme --end open", "df"),
        ("--tag acme 42", "d"),
        ("--tag acme null", "e"),
        ("""--tag acme '"null"'""", "f"),
        ("--tag [7] open 1.0", "a"),
        ("--misfits", ""),
    ],
)
def test_query_lists_the_matching_keys(tickets, index, words, names):
    keys = as_json("index", "query", index.id, *shlex.split(words))["keys"]
    assert "".join(tickets.decode_key(key.encode())[1] for key in keys) == names


def test_query_counts_and_shows_values(index, monkeypatch):
    monkeypatch.setattr(commands, "_PAGE_KEYS", 2)
    assert kvbus("index", "query", index.id, "--count") == "7\n"
    assert "5 keys; stopped at --limit" in kvbus("index", "query", index.id, "--limit", 5)
    assert '{"status":"42","rank":-3}' in kvbus("index", "query", index.id, "--values")
    assert as_json("index", "query", index.id, "--tag", "[7]", "--values")["values"] == ['{"status":"open","rank":1}']


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("query {id} open", "pass --tag"),
        ("query {id} --tag acme open 1 2", "more values and bounds"),
        ("query {id} --tag acme open high", "has the kind number"),
        ("query 0123", "see kvbus index list"),
        ("drop 0123", "see kvbus index list"),
        ("add status", "a valid one is"),
        ("list --ks other", "no keyspace 'other'"),
    ],
)
def test_mistake_gets_a_message_that_names_the_fix(index, words, message):
    assert message in kvbus("index", *words.format(id=index.id).split(), code=1)


def test_list_status_and_metrics_show_an_index_until_it_is_dropped(cluster, index, monkeypatch):
    monkeypatch.setenv("COLUMNS", "200")

    def samples():
        families = NodeCollector(cluster.world.processes["n1"].node, dict, cluster.now).collect()
        return {each.name: each for family in families for each in family.samples if "index" in each.labels}

    (listed,) = as_json("index", "list")["indexes"]
    assert (listed["id"], listed["definition"], listed["built_percent"]) == (index.id, index.definition, 100)
    assert as_json("status")["indexes"] == [listed]
    for words in (["index", "list"], ["status"]):
        assert f"default {index.id} t/{{ tag, text:status, number:rank < 10 kB 100%" in " ".join(kvbus(*words).split())
    assert samples()["kvbus_index_bytes"].labels == {"keyspace": "default", "index": index.id}
    assert samples()["kvbus_index_built_ratio"].value == 1
    kvbus("index", "drop", index.id)
    assert "has no indexes" in kvbus("index", "list")
    assert (as_json("status")["indexes"], samples()) == ([], {})


@pytest.mark.parametrize("name", ["dump.jsonl", "dump.csv"])
def test_load_prints_the_commands_that_add_the_dumped_indexes(cluster, index, tmp_path, name):
    kvbus("dump", "--output", tmp_path / name)
    assert "kvbus index add" not in kvbus("load", tmp_path / name)
    kvbus("keyspace", "add", "copy", "--mode", "cp", "--placement", "tags")
    (line,) = [
        each
        for each in kvbus("load", tmp_path / name, "--ks", "copy", "--restart-revisions").splitlines()
        if "index add" in each
    ]
    kvbus(*shlex.split(line.partition("run: kvbus ")[2]))
    assert kvbus("index", "query", index.id, "--ks", "copy", "--count") == "7\n"


def test_apply_leaves_the_indexes_alone(index, tmp_path):
    (file := tmp_path / "node.toml").write_text(
        '[keyspaces.default]\nmode = "cp"\nplacement = "tags"\nvalue_bytes = 9000'
    )
    kvbus("keyspace", "apply", file, "--yes")
    assert as_json("index", "list")["indexes"][0]["id"] == index.id
    assert "already match" in kvbus("keyspace", "apply", file)
    assert index.count() == 7


def test_guide_prints_what_its_comments_say_and_its_commands_work(cluster, monkeypatch, capsys, tmp_path):
    guide = (CHECKOUT / "docs/guides/indexes.md").read_text(encoding="utf-8")
    program = "\n".join(re.findall(r"```python\n(.*?)```", guide, re.DOTALL))
    kvbus(*re.findall(r"^kvbus (keyspace add .*)", guide, re.MULTILINE)[0].split())
    client = cluster.client(keyspace="desk")
    monkeypatch.setattr(Client, "from_url", lambda url: client)
    (tmp_path / "guide.py").write_text(program)
    names = run_path(str(tmp_path / "guide.py"))
    assert capsys.readouterr().out.splitlines() == re.findall(r"print\(.*  # (.*)", program)
    commands = re.findall(r"^\| `kvbus (index .*?)`", guide, re.MULTILINE)
    listed, _, found, _ = (kvbus(*shlex.split(each.replace("ID", names["by_status"].id))) for each in commands)
    assert names["by_age"].id in listed
    assert "3 keys" in found
