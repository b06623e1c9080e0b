"""``kvbus keyspace apply``, and ``kvbus cluster up`` with new keyspace settings, against a simulated cluster."""

import json
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest

from kvbus.cli import connection
from kvbus.cli.cluster import keyspace, local, switch
from kvbus.cli.status import survey
from kvbus.cli.status.findings import findings
from kvbus.config.loader import load_config
from kvbus.core.keyspace import Keyspace
from kvbus.errors import ClientError
from kvbus.local.launch import StartError
from kvbus.torture.swarm.backup_driver import SimulatedDriver
from tests.sim.support.rebalancing import wait_for
from tests.sim.support.switches import VALUES, cluster, served
from tests.unit.cli.invocation import kvbus
from tests.unit.local.cluster_files import make

FILE = '[keyspaces.default]\nmode = "cp"\nvalue_bytes = 5\n[keyspaces.carts]\ntyped = true\nw = 3\n'


def connect_commands(monkeypatch, world):
    @contextmanager
    def connected(options, name="default", routing="direct"):
        with world.client("n1") as client:
            yield connection.ClusterConnection(client, name, "sim://n1", None)

    async def run(procedure):
        results = []
        SimulatedDriver(world, Random(1)).run(procedure, results.append)
        wait_for(world, lambda: bool(results))
        if isinstance(results[0], ClientError):
            raise results[0]
        return results[0]

    for module in (keyspace, local):
        monkeypatch.setattr(module, "connected", connected)
    monkeypatch.setattr(switch, "open_driver", lambda connection: nullcontext())
    monkeypatch.setattr(switch, "_perform", lambda driver, procedure: run(procedure))
    return world


@pytest.fixture
def world(monkeypatch):
    return connect_commands(monkeypatch, cluster("ap"))


@pytest.fixture
def file(tmp_path):
    (path := tmp_path / "kvbus.toml").write_text(FILE)
    return str(path)


def epoch(world):
    return world.client("n1").hello()["epoch"]


def at_terminal(monkeypatch):
    for module in ("confirmation", "cluster.local"):
        monkeypatch.setattr(f"kvbus.cli.{module}.sys", SimpleNamespace(stdin=SimpleNamespace(isatty=lambda: True)))


def test_apply_adds_changes_and_switches_and_then_has_nothing_to_do(world, file):
    world.client().admin("keyspace", {"name": "other"})
    result = kvbus("keyspace", "apply", file, "--yes")
    assert "added keyspace carts updated keyspace default switched keyspace default to mode cp" in result
    keyspaces = world.client("n1").hello()["keyspaces"]
    assert (keyspaces["carts"]["typed"], keyspaces["carts"]["w"], "other" in keyspaces) == (True, 3, True)
    assert (served(world).mode, served(world).value_bytes) == ("cp", 5)
    # The stored values exceed the new limit.
    assert [reply.value for reply in world.client().get_many(VALUES)] == [*VALUES.values()]
    report = kvbus("keyspace", "apply", file, "-o", "json")
    assert json.loads(report[report.index("{") :]) == {"steps": [], "unlisted": ["other"], "applied": False}


def test_commands_do_not_take_the_file_of_a_refused_node_for_the_cluster(world, tmp_path, monkeypatch):
    (file := tmp_path / "carts.toml").write_text("[keyspaces.carts]")
    world.kill("n1")
    process = world.processes["n1"]
    process.config = replace(process.config, keyspaces={**process.config.keyspaces, "carts": Keyspace(name="carts")})
    world.start("n1")
    world.timeline.run(3)
    for command in (("apply", str(file), "--yes"), ("add", "carts"), ("set", "carts", "--mode", "ap")):
        assert "but is missing on n" in kvbus("keyspace", *command, code=4)

    def connect(address):
        return connection.ClusterConnection(world.client(address[-2:]), "default", address, None)

    monkeypatch.setattr(survey, "_MAX_THREADS", 1)
    monkeypatch.setattr(survey, "listens", lambda address: True)
    monkeypatch.setattr(survey, "connected_to", lambda target: nullcontext(connect(target.address)))
    result = survey.survey_cluster(connect("sim://n1"), 1000)
    assert list(result.hello["keyspaces"]) == ["default"]
    assert "but is missing on n" in findings(result)[0].message


def test_nothing_changes_without_confirmation(world, file, monkeypatch):
    before, plan = epoch(world), kvbus("keyspace", "apply", file, "--preview")
    assert plan.startswith('Add keyspace carts: - mode = "ap" - typed = true - w = 3 Change keyspace default: - value')
    assert "Switch keyspace default from mode ap to mode cp" in plan
    assert "add --yes" in kvbus("keyspace", "apply", file, code=1)
    at_terminal(monkeypatch)
    assert "nothing was changed" in kvbus("keyspace", "apply", file, input="n\n", code=1)
    assert epoch(world) == before
    assert "switched keyspace" in kvbus("keyspace", "apply", file, input="y\n")


@pytest.mark.parametrize(("conflicts", "is_refused"), [("", True), ('conflicts = "newest"', False)])
def test_the_plan_of_a_switch_to_siblings_names_the_caches(monkeypatch, tmp_path, conflicts, is_refused):
    connect_commands(monkeypatch, cluster("cp"))
    (tmp_path / "ap.toml").write_text(f'[keyspaces.default]\nmode = "ap"\n{conflicts}')
    plan = kvbus("keyspace", "apply", str(tmp_path / "ap.toml"), "--preview")
    assert "from mode cp to mode ap" in plan
    assert ("The cache backends and the Redis gateway refuse" in plan) is is_refused


def test_a_switch_that_a_stopped_member_prevents_stops_the_whole_plan(monkeypatch, file):
    world = connect_commands(monkeypatch, cluster("ap"))
    world.kill("n3")
    world.timeline.run(5)
    assert "n3" in kvbus("keyspace", "apply", file, "--yes", code=1)
    assert epoch(world) == 1


def test_a_second_run_continues_after_siblings_have_stopped_it(world, file):
    world.client().put(b"key-1", b"twin", ctx=b"")
    refusal = kvbus("keyspace", "apply", file, "--yes", code=1)
    assert "after 2 of 3 steps" in refusal
    assert "kvbus get KEY --ks default" in refusal
    assert "kvbus keyspace set default --mode cp --siblings newest" in refusal
    assert kvbus("keyspace", "apply", file, "--yes", "--siblings", "newest").startswith("Switch keyspace default")
    assert world.client().get(b"key-1").values == [b"twin"]


@pytest.mark.parametrize(("text", "problem"), [(None, "does not exist; name a"), ("[limits]", "defines no keyspace")])
def test_a_file_without_keyspaces_is_refused(tmp_path, text, problem):
    if text is not None:
        (tmp_path / "a.toml").write_text(text)
    assert problem in kvbus("keyspace", "apply", str(tmp_path / "a.toml"), code=1)


@pytest.fixture
def folder(monkeypatch, tmp_path):
    """Return the directory of a stopped cluster whose typed default keyspace has data of mode ap."""
    world = connect_commands(monkeypatch, cluster("ap", typed=True))
    nodes = make(tmp_path / "c", "[keyspaces.default]\ntyped = true\nw = 2\n", nodes=3)

    def in_file():
        return load_config(Path(nodes[-1].config), {}).keyspaces["default"]

    def launch(cluster_folder, chosen):
        if in_file().mode != served(world).mode and not served(world).generation:
            raise StartError("keyspace default has data of mode ap here")

    monkeypatch.setattr(local, "_launch", launch)
    monkeypatch.setattr(local, "check_ports", lambda nodes: None)
    monkeypatch.setattr(local, "newest_document", lambda nodes: world.processes["n1"].node.topology.state)
    return SimpleNamespace(
        up=lambda *options, **more: kvbus("cluster", "up", "--dir", str(tmp_path / "c"), *options, **more),
        layouts=lambda: (in_file().layout, served(world).layout),
    )


def test_up_switches_a_keyspace_with_data_only_after_confirmation(folder, monkeypatch):
    assert "repeat the command with --yes" in folder.up("--mode", "cp", code=1)
    assert folder.layouts() == ("ap typed", "ap typed")
    at_terminal(monkeypatch)
    assert "is running, but" in folder.up("--mode", "cp", input="n\n", code=1)
    assert folder.layouts() == ("ap typed", "ap typed")
    assert "3 nodes are ready" in folder.up("--mode", "cp", input="y\n")
    assert folder.layouts() == ("cp typed", "cp typed")


def test_up_starts_a_script_as_before_if_the_topology_overrides_the_files(folder):
    folder.up("--mode", "cp", "--yes")
    assert "keeps its keyspace settings" in folder.up("--mode", "ap")
    assert folder.layouts()[1] == "cp typed"
    folder.up("--mode", "ap", "--yes")
    assert folder.layouts()[1] == "ap typed"


@pytest.mark.parametrize("change", [("--w", "3"), ("--mode", "cp", "--yes")])
def test_up_with_an_unchanged_file_asks_nothing_in_a_terminal(folder, tmp_path, monkeypatch, change):
    (file := tmp_path / "same.toml").write_text('[keyspaces.default]\nmode = "ap"\ntyped = true\nw = 2\n')
    kvbus("keyspace", "set", "default", *change)
    at_terminal(monkeypatch)
    for _ in range(2):
        assert "keeps its keyspace settings" in folder.up("--config", str(file))


def test_switch_to_ap_names_the_settings_that_get_their_defaults(world):
    kvbus("keyspace", "set", "default", "--mode", "cp", "--yes")
    preview = kvbus("keyspace", "set", "default", "--mode", "ap", "--w", "3", "--availability", "quorum", "--preview")
    assert 'gets the default r, conflicts = "siblings".' in preview


def test_up_checks_new_settings_against_the_mode_after_a_switch(folder, tmp_path):
    folder.up("--mode", "cp", "--yes")
    kvbus("keyspace", "set", "default", "--mode", "ap", "--yes")
    (file := tmp_path / "quorum.toml").write_text("[keyspaces.default]\nw = 3\n")
    assert "updated keyspace default" in folder.up("--config", str(file), "--yes")
    assert folder.layouts() == ("ap typed", "ap typed")


def test_a_preview_without_a_switch_names_the_settings_that_it_would_change(world):
    assert "would set w" in kvbus("keyspace", "set", "default", "--mode", "ap", "--w", "3", "--preview")
    assert served(world).w == 2
