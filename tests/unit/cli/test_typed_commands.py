"""Commands, dumps, backups and watches of typed keyspaces, against a simulated cluster."""

import asyncio
import json
from functools import partial, reduce
from random import Random
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from kvbus import BadRequest, NoQuorum, TypedValue
from kvbus.backup.capacity import _oversize_bytes
from kvbus.backup.manifest import Manifest
from kvbus.backup.page_writer import PageWriter
from kvbus.backup.procedure import Backup, BackupOptions
from kvbus.backup.survey import survey_members
from kvbus.backup.targets import Target, check_targets, prepare_targets
from kvbus.cli.data import watch
from kvbus.cli.main import app
from kvbus.cli.output import Output
from kvbus.core.keyspace import Keyspace
from kvbus.ports.mode import Limits
from kvbus.torture.swarm.backup_driver import SimulatedDriver
from kvbus_modes.ap.versions.siblings import merge
from tests.sim.support.backups import NOW_MS, perform
from tests.sim.support.node_requests import ask, refusal
from tests.sim.support.watchers import start
from tests.sim.support.worlds import settled_world
from tests.unit.ap.typed_replica import Replica, add
from tests.unit.cli.simulated_commands import connect_commands, kvbus

pytestmark = pytest.mark.tier("data")


STORED = {
    b"d/counter": TypedValue(b"-3"),
    b"d/empty": TypedValue(b""),
    b"d/set": TypedValue(members=frozenset([b"", b"\xff", b"=1+1", b'a,"b"\n'])),
    b"d/map": TypedValue(fields={b"b64": b"x", b"f": b"\xfe"}),
    b"d/binary": TypedValue(fields={b"\xff": b""}),
    b"d/mixed": TypedValue(b"1", frozenset([b"x"]), {b"f": b"1"}),
}


@pytest.fixture(scope="module")
def cluster():
    typed = {mode: Keyspace(name=mode, mode=mode, typed=True) for mode in ("ap", "cp")}
    world = settled_world(
        4, seed=1, partitions=4, keyspaces={"default": Keyspace(name="default"), **typed}, run_seconds=3
    )
    for mode in typed:
        world.client(keyspace=mode).put_many(STORED, raise_on_error=True)
        world.client(keyspace=mode).touch("d/set", 3_600_000)
    return world


@pytest.fixture
def world(cluster, monkeypatch):
    connect_commands(cluster, monkeypatch)
    return cluster


def content(world, name):
    entries = list(world.client(keyspace=name).scan("d/", with_values=True, with_ttl=True))
    assert [entry.key for entry in entries if entry.ttl_ms] == [b"d/set"]
    return {entry.key: entry.typed_value for entry in entries}


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_commands_write_and_show_sets_and_maps(world, mode):
    def run(*arguments, code=0):
        return kvbus(*arguments, "--ks", mode, code=code)

    assert run("add", "c/cart", "beer", "crisps", "a\nb").startswith("added 3 members to c/cart")
    assert run("remove", "c/cart", "crisps", "milk").startswith("removed 1 member from c/cart")
    assert "set {a\\nb, beer}" in run("get", "c/cart", "-o", "table")
    assert json.loads(run("get", "c/cart", "-o", "json"))["members"] == ["a\nb", "beer"]
    assert "holds a set" in run("get", "c/cart", "--raw", code=1)
    assert "holds a set" in run("incr", "c/cart", code=1)
    run("set-fields", "c/user", "city=a=b", "phone=1")
    assert json.loads(run("set-fields", "c/user", "--remove", "phone", "-o", "json"))["removed"] == 1
    assert run("fields", "c/user") == "city\ta=b\n"
    assert "NAME=VALUE" in run("set-fields", "c/user", "city", code=2)
    assert "only once" in run("set-fields", "c/user", "a=1", "--remove", "a", code=2)
    assert "map {city: a=b}" in run("scan", "c/", "--values")
    assert json.loads(run("scan", "c/u", "--values", "-o", "json"))["collections"] == [{"fields": [["city", "a=b"]]}]
    assert "has no members" in run("members", "c/absent", code=3)
    assert "clock" not in run("put", "c/number", "1")
    assert run("incr", "c/number") == "2\n"
    if mode == "ap":
        assert "one result of type set" in run("get", "c/cart", "--explain")
    else:
        assert "map {city: a=b}" in run("txn", "--get", "c/user")


@pytest.mark.parametrize(("source", "mode", "suffix"), [("ap", "cp", "jsonl"), ("cp", "ap", "csv")])
def test_loading_a_dump_twice_equals_loading_it_once(world, tmp_path, source, mode, suffix):
    file = tmp_path / f"dump.{suffix}"
    kvbus("dump", "d/", "--ks", source, "--output", file)
    kvbus("keyspace", "add", suffix, "--typed", "--mode", mode)
    world.timeline.run(2)
    for options in ((), ("--skip-others",) if suffix == "csv" else ()):
        kvbus("load", file, "--ks", suffix, *options)
        assert content(world, suffix) == STORED
    assert "--typed" in kvbus("load", file, "--ks", "default", code=1)


def test_load_still_reads_other_files_with_the_words_members_and_fields(world, tmp_path):
    (tmp_path / "map.json").write_text('{"members": 3, "fields": "x"}')
    (tmp_path / "table.csv").write_text("key,value,members\nclub,chess,12\n")
    kvbus("load", tmp_path / "map.json")
    kvbus("load", tmp_path / "table.csv", "--skip-others")
    assert [reply.value for reply in world.client().get_many(["members", "fields", "club"])] == [b"3", b"x", b"chess"]


@pytest.mark.parametrize(
    ("parts", "reason"),
    [
        ('"members": "a"', "must be a list"),
        ('"members": []', "cannot be empty"),
        ('"fields": [1]', "must be an object"),
    ],
)
def test_load_names_the_problem_of_a_malformed_collection(world, tmp_path, parts, reason):
    (tmp_path / "bad.jsonl").write_text(f'{{"key": "k", {parts}}}\n')
    assert reason in kvbus("load", tmp_path / "bad.jsonl", "--ks", "ap", code=1)


def awaitable(client):
    """Return the calls of a blocking client in the form that a restore awaits."""

    async def call(name, *arguments, **options):
        return getattr(client, name)(*arguments, **options)

    return SimpleNamespace(**{name: partial(call, name) for name in ("get", "put", "put_yielding", "put_many", "cas")})


@pytest.mark.parametrize(("mode", "if_absent"), [("ap", False), ("ap", True), ("cp", False), ("cp", True)])
def test_backup_restores_into_a_new_typed_keyspace(world, mode, if_absent):
    driver, name = SimulatedDriver(world, Random(1)), f"restored-{mode}-{if_absent}"
    options = BackupOptions(run_id=name.encode()[-10:], keyspaces=(mode,))
    entries = perform(world, Backup(options, lambda done, total: None).run(), driver)
    encoded = Manifest(cluster="c", taken_at_ms=NOW_MS, is_point_in_time=True, keyspaces=entries).encode()
    assert encoded.startswith(b'{"format": 2')
    backup, found = Manifest.decode(encoded).keyspaces[mode], perform(world, survey_members())
    if mode == "ap":
        with pytest.raises(BadRequest, match="keyspace default is not typed"):
            check_targets([Target("default", mode, backup)], found)
    perform(world, prepare_targets([Target(name, mode, backup)], found, NOW_MS, NOW_MS))
    client, expected = world.client(keyspace=name), dict(STORED)
    if if_absent:
        client.add("d/map", "kept")
        expected[b"d/map"] = TypedValue(members=frozenset([b"kept"]))
    writer = PageWriter(awaitable(client), name, if_absent=if_absent, from_typed=True, into_typed=True)
    for page in driver.pages(backup):
        # The restore compares expiry times with the real clock.
        page.expiries_ms[:] = [expiry and 1 << 45 for expiry in page.expiries_ms]
        asyncio.run(writer.write(page))
    assert content(world, name) == expected


def test_set_that_merged_beyond_64_kib_can_be_loaded_and_restored(world, tmp_path):
    kvbus("keyspace", "add", "merged", "--typed")
    world.timeline.run(2)
    client, members = world.client(keyspace="merged"), {b"%010000d" % number for number in range(16)}
    # Concurrent adds leave one sibling each, which a coordinator would have folded.
    record = reduce(merge, [written_alone(100 + at, member) for at, member in enumerate(sorted(members))])
    client.add("big", "placeholder", w=3)
    for name in world.owners("merged", b"big"):
        engine = world.processes[name].engine
        (key,) = [key for key, _ in engine.scan(b"", b"\xff" * 40) if key.endswith(b"big")]
        engine.apply([key], [record])
    assert client.members("big") == members
    driver = SimulatedDriver(world, Random(1))
    backup = Backup(BackupOptions(run_id=b"merged", keyspaces=("merged",)), lambda done, total: None)
    entry = perform(world, backup.run(), driver)["merged"]
    for suffix in ("jsonl", "csv"):
        kvbus("dump", "--ks", "merged", "--output", tmp_path / f"dump.{suffix}")
        client.delete("big")
        kvbus("load", tmp_path / f"dump.{suffix}", "--ks", "merged")
        assert client.members("big") == members
    client.delete("big")
    writer = PageWriter(awaitable(client), "merged", if_absent=False, from_typed=True, into_typed=True)
    for page in driver.pages(entry):
        target = Target("merged", "merged", entry)
        assert [_oversize_bytes(target, value, Limits()) for value in page.values] == [0]
        asyncio.run(writer.write(page))
    assert client.members("big") == members


def written_alone(server, member):
    replica = Replica(server)
    replica.write(add(member))
    return replica.record


def test_export_of_a_typed_keyspace_needs_the_field_typed(world):
    owner = world.owners("ap", b"d/set")[0]
    place = {"ks": "ap", "pin": b"old"}
    partition = world.partition_of("ap", b"d/set")
    assert ask(world, owner, "admin.pin", **place, partitions=[partition])["ok"]
    reply = ask(world, owner, "admin.export", **place, partition=partition, after=b"")
    assert "set the field typed" in refusal(reply)[1]


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_watch_delivers_every_type_also_through_a_relay(world, mode, capsys):
    client, watched = world.client(keyspace=mode), start(world.open_shell("n1"), b"w/", mode)
    names = [b"w/%d" % number for number in range(8)]
    world.timeline.run(2)
    for write, expected, shown in (
        (lambda key: client.add(key, "a"), TypedValue(members=frozenset([b"a"])), "set {a}"),
        (lambda key: client.add(key, "b"), TypedValue(members=frozenset([b"a", b"b"])), "set {a, b}"),
        (lambda key: client.remove(key, "a", "b"), TypedValue(), "(deleted)"),
        (client.incr, TypedValue(b"1"), "1"),
    ):
        for key in names:
            write(key)
        world.timeline.run(1)
        changes = [change for change in iter(watched.pop_change, None) if change.key]
        assert {change.key: change.typed_value for change in changes} == dict.fromkeys(names, expected)
        watch._show(changes[0], Output.TABLE)
        assert capsys.readouterr().out.endswith(f"  {shown}\n")
    watched.close()


@pytest.fixture(scope="module")
def split_cluster():
    typed = {"default": Keyspace(name="default"), "ap": Keyspace(name="ap", typed=True)}
    world = settled_world(3, seed=1, partitions=4, keyspaces=typed, run_seconds=3)
    world.partition("n1 | n2,n3")
    world.timeline.run(10)
    return world


@pytest.fixture
def minority(split_cluster, monkeypatch):
    """Connect the commands to a node that is cut off from the other replicas."""
    connect_commands(split_cluster, monkeypatch)
    return split_cluster


@pytest.mark.parametrize(
    "command",
    [
        "put k 1 --ks ap",
        "incr k --ks ap",
        "touch k 9000 --ks ap",
        "touch k 9000",
        "delete k --ks ap",
        "delete k --prefix --ks ap",
        "add set a --ks ap",
        "remove set a --ks ap",
        "set-fields map f=1 --ks ap",
    ],
)
def test_every_write_command_reports_a_degraded_write(minority, command):
    def run(*more):
        for name in ("default", "ap"):
            kvbus("put", "k", "1", "--ks", name)
        return CliRunner().invoke(app, [*command.split(), *more])

    shown = run()
    assert (shown.exit_code, "degraded" in shown.stdout, "degraded: " in shown.stderr) == (
        int("--prefix" in command),
        False,
        True,
    )
    assert json.loads(run("-o", "json").stdout)["degraded"] is True


def test_a_touch_that_may_have_missed_the_key_is_degraded(minority):
    assert "degraded: " in kvbus("touch", "absent", 9000, code=3)
    assert "degraded: " in kvbus("delete", "absent", "--prefix", code=1)


def test_touch_removes_a_ttl_only_with_persist(world):
    client = world.client(keyspace="cp")
    client.put("lasting", "v", ttl_ms=60_000)
    for arguments in ((), (9000, "--persist")):
        assert "--persist" in kvbus("touch", "lasting", *arguments, "--ks", "cp", code=2)
    assert client.get("lasting", with_ttl=True).ttl_ms > 9000
    assert "lasting never expires" in kvbus("touch", "lasting", "--persist", "--ks", "cp")
    assert client.get("lasting", with_ttl=True).ttl_ms is None


@pytest.mark.parametrize("command", ["incr h/k", "touch h/k 9000", "delete h/k --prefix"])
def test_a_write_that_meets_the_quorum_is_not_degraded(world, command):
    kvbus("put", "h/k", "1", "--ks", "ap")
    assert json.loads(kvbus(*command.split(), "--ks", "ap", "-o", "json"))["degraded"] is False


def test_a_python_caller_can_count_and_prevent_degraded_writes(minority):
    with minority.client("n1", keyspace="ap") as client:
        assert type(client.incr("counted")) is int
        assert client.touch("counted", 9000) is True
        assert client.get("counted").degraded
        assert client.degraded_writes == 2
        for strict in ({"w": 2}, {"cl": "quorum"}):
            with pytest.raises(NoQuorum):
                client.incr("counted", **strict)
            with pytest.raises(NoQuorum):
                client.touch("counted", 9000, **strict)
        assert (client.degraded_writes, client.get("counted").value) == (2, b"1")
    kvbus("touch", "counted", 9000, "--w", 2, "--ks", "ap", code=4)


@pytest.mark.parametrize(
    ("command", "advice"),
    [
        ("incr views --id x --ks ap", "incr has no idempotency key in typed keyspaces of mode ap; omit once (id in"),
        ("incr views --id x --ks ap", "--id on the command line), or use a CP keyspace"),
        ("add s a --w 3 --ks cp", "add has no w in typed keyspaces of mode cp; omit w (--w on the command line)"),
        ("remove s a --cl all --ks cp", "remove has no cl in"),
        ("set-fields m f=1 --pw 1 --ks cp", "set_fields has no pw in"),
        ("txn --put k=1 --ks ap", "--mode cp --placement tags --typed"),
        ("keyspace add x --typed --conflicts siblings", "omit conflicts"),
        ("keyspace set ap --conflicts siblings", "omit conflicts"),
    ],
)
def test_a_refusal_names_the_command_and_the_option_that_were_used(world, command, advice):
    assert advice in kvbus(*command.split(), code=1)


def test_a_transaction_rejects_a_ttl_without_a_put(world):
    kvbus("put", "t/kept", "1", "--ks", "cp")
    assert "add a --put" in kvbus("txn", "--delete", "t/kept", "--ttl-ms", 100, "--ks", "cp", code=2)
    with world.client(keyspace="cp") as client:
        with pytest.raises(BadRequest, match="ttl_ms applies only to puts"):
            client.txn(delete=["t/kept"], ttl_ms=100)
        assert client.get("t/kept").value == b"1"
