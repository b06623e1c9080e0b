"""Each command that changes or exports data does exactly what was named, or changes nothing and says why.

The rows are the commands, and each test is a column. No command has a terminal, and its input answers no.
"""

import shlex
from functools import partial
from itertools import count
from typing import NamedTuple

import pytest
from typer.main import get_group
from typer.testing import CliRunner

from kvbus import Client, NoQuorum
from kvbus.cli.main import app
from tests.live.local_cluster import local_cluster
from tests.live.polling import wait_for

SETTINGS = """
[keyspaces.default]
mode = "ap"
[keyspaces.shop]
mode = "cp"
placement = "tags"
typed = true
[keyspaces.bank]
mode = "cp"
"""
KEYSPACES = ("default", "shop", "bank")


class Row(NamedTuple):
    """``changed`` has the keys of ``shop`` that the command changes. None means that it needs more than the URL."""

    words: str
    changed: set[str] | None


ROWS = [
    Row("put a/1 new --ttl-ms 600000", {"a/1"}),
    Row("delete a/1", {"a/1"}),
    Row("delete a/ --prefix", {"a/1", "a/2"}),
    Row("delete a/ --prefix --dry-run", set()),
    Row("cas b/new 1 --rev 0", {"b/new"}),
    Row("incr a/1 --by 2 --id {id}", {"a/1"}),
    Row("touch a/1 600000", {"a/1"}),
    Row("txn --put a/1=new --id {id}", {"a/1"}),
    Row("add b/new member", {"b/new"}),
    Row("remove set member", {"set"}),
    Row("set-fields b/new name=value", {"b/new"}),
    Row("load {records}", {"a/1"}),
    Row("get a/1", set()),
    Row("members set", set()),
    Row("scan a/ --limit 5 --parts '[\"x\"]' --hash-tag", set()),
    Row("dump a/ --output {folder}/dump.jsonl", set()),
    Row("backup {folder}/other --keep 1", set()),
    Row("restore {folder}/backups --prefix a/ --ks shop --overwrite", {"a/1", "a/2"}),
    Row("restore {folder}/backups --prefix a/ --ks shop --exact --yes", {"a/1", "a/2"}),
    Row("restore {folder}/backups --ks shop --exact", None),
    Row("restore {folder}/backups --exact --yes", None),
    Row("restore {folder}/backups --overwrite", None),
    Row("keyspace drop shop", None),
    Row("keyspace set shop --mode ap", None),
]
rows = pytest.mark.parametrize("row", ROWS, ids=lambda row: row.words)
_ids = count()


class Shop:
    def __init__(self, cluster, folder, client):
        self.cluster, self.folder, self.client = cluster, folder, client
        self.url = f"kvbus://{cluster.addresses[0].removeprefix('tcp://')}"

    def fill(self):
        for name in KEYSPACES:
            self.client.put_many(dict.fromkeys(["a/1", "a/2", "b/1"], "1"), keyspace=name)
        self.client.delete("b/new"), self.client.add("set", "member")

    def state(self):
        """Return what a client can see of each key, including its version."""
        keys = [(name, entry.key) for name in KEYSPACES for entry in self.client.scan(keyspace=name)]
        reads = {
            (name, key): self.client.get(key, keyspace=name, with_ttl=True, any_type=name == "shop")
            for name, key in keys
        }
        return {key: (read.typed_value, read.rev, read.ctx, read.ttl_ms is None) for key, read in reads.items()}

    def words(self, text):
        return shlex.split(text.format(folder=self.folder, records=self.folder / "records.jsonl", id=next(_ids)))

    def run(self, words, keyspace="shop"):
        return CliRunner().invoke(app, [*words, "--connect", f"{self.url}/{keyspace}"], input="n\n")

    def changes(self, words):
        before, done = self.state(), self.run(words)
        after = self.state()
        return done, {
            (name, key.decode())
            for name, key in before.keys() | after.keys()
            if before.get((name, key)) != after.get((name, key))
        }


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    folder = tmp_path_factory.mktemp("table")
    (folder / "records.jsonl").write_text('{"key": "a/1", "value": "new"}\n')
    with (
        local_cluster(folder / "cluster", settings=SETTINGS) as cluster,
        Client(cluster.addresses, keyspace="shop", deadline_ms=20_000) as client,
    ):
        shop = Shop(cluster, folder, client)
        shop.fill()
        assert shop.run(shop.words("backup {folder}/backups")).exit_code == 0
        yield shop


@pytest.fixture
def shop(running):
    running.fill()
    return running


def test_the_table_has_every_command_on_data():
    panels = get_group(app).panels
    commands = {name for title in panels if "data" in title or "sets" in title for name in panels[title]}
    # A watch never ends, and fields shares its code with members.
    assert commands - {row.words.split()[0] for row in ROWS} == {"watch", "changes", "fields"}


@rows
def test_without_a_terminal_a_command_changes_only_what_it_and_its_url_name(shop, row):
    done, changed = shop.changes(shop.words(row.words))
    assert changed == {("shop", key) for key in row.changed or ()}
    if row.changed is None:
        assert done.exit_code
        assert "--yes" in done.output or "--ks" in done.output
    else:
        assert done.exit_code == 0, done.output


@rows
def test_an_empty_or_repeated_option_is_refused(shop, row):
    words, before = shop.words(row.words), shop.state()
    command = get_group(app).load(words[0])
    command = command.commands[words[1]] if words[0] == "keyspace" else command
    options = [each for each in command.params if each.param_type_name == "option" and not each.is_flag]
    assert options
    for option in options:
        name = option.opts[0]
        # The empty value of these options is a context, a bound, a prefix, a column or a field.
        if name not in ("--ctx", "--start", "--collection", "--key", "--value", "--remove"):
            done = shop.run([*words, name, ""])
            assert (done.exit_code, name in done.output, "is empty" in done.output) == (2, True, True), done.output
        if not option.multiple:
            done = shop.run([*words, name, "1", option.opts[-1], "2"])
            assert (done.exit_code, name in done.output, "one value" in done.output) == (2, True, True), done.output
    assert shop.state() == before


def test_an_option_may_repeat_its_value(shop):
    assert shop.run(["get", "a/1", "--ks", "bank", "--keyspace", "bank"]).stdout == "1"


@pytest.mark.parametrize(
    ("words", "status", "message"),
    [
        ("delete none/ --prefix", 0, "no key in shop"),
        ("touch none 1000", 3, "has no value"),
        ("remove none member", 0, "removed 0"),
        ("get none", 3, "has no value"),
        ("members none", 3, "has no members"),
        ("scan none/", 0, "no key in shop"),
        ("dump none/ --output {folder}/none.jsonl", 3, "no key in shop"),
        ("backup {folder}/none --ks none", 1, "none"),
        ("restore {folder}/backups --ks none", 1, "none"),
        ("restore {folder}/backups --prefix none/", 3, "no key in the backup"),
        ("restore {folder}/backups --prefix none/ --if-absent", 3, "no key in the backup"),
        ("restore {folder}/backups --prefix none/ --ks shop --overwrite", 3, "no key in the backup"),
        ("restore {folder}/backups --prefix none/ --ks shop --exact --yes", 3, "no key in the backup"),
        ("restore {folder}/backups --prefix none/ --ks shop --into new", 3, "no key in the backup"),
    ],
)
def test_a_selection_that_matches_nothing_changes_nothing_and_says_so(shop, words, status, message):
    epoch = shop.client.topology()["epoch"]
    done, changed = shop.changes(shop.words(words))
    assert (done.exit_code, message in done.output, changed) == (status, True, set()), done.output
    assert (shop.client.topology()["epoch"], (shop.folder / "none.jsonl").exists()) == (epoch, False)


def test_a_restore_in_place_that_writes_nothing_keeps_all_revisions(shop):
    done, changed = shop.changes(shop.words("restore {folder}/backups --prefix set --if-absent"))
    assert (done.exit_code, changed) == (0, set())


def is_alone(client):
    """Return whether a node has noticed that it reaches no other one."""
    (read,) = client.get_many(["a/1"], r=2, deadline_ms=500, raise_on_error=False)
    return isinstance(read, NoQuorum)


def test_a_partial_result_does_not_exit_with_0(shop):
    assert shop.run(["partition", "n1 | n2 | n3"]).exit_code == 0
    try:
        for address in shop.cluster.addresses:
            with Client(address, routing="direct") as client:
                wait_for(partial(is_alone, client))
        for text in (
            "scan",
            "scan a/ -o json",
            "dump --cl one --all-keyspaces",
            "dump",
            "delete a/ --prefix --dry-run",
            "delete a/ --prefix",
            "delete b/ --prefix -o json",
        ):
            done = shop.run([*shop.words(text), "--deadline-ms", "3000"], "default")
            assert done.exit_code, text
            assert any(word in done.output for word in ("degraded", "quorum", "unsupported")), done.output
    finally:
        assert shop.run(["heal"]).exit_code == 0
        wait_for(lambda: shop.run(["scan", "--r", "3"], "default").exit_code == 0)
