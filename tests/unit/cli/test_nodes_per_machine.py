"""``kvbus init --nodes-per-machine``, and the warnings about replicas that share a host."""

import json
import re
from contextlib import nullcontext
from functools import partial
from importlib import import_module
from shutil import copy, rmtree

import pytest
from typer.testing import CliRunner

from kvbus.cli.main import app
from kvbus.cli.status.survey import Survey
from kvbus.config.loader import load_config
from kvbus.config.warnings import config_warnings
from kvbus.core.placement.shared_hosts import host_of
from kvbus.node.data_directory import topology_of

THREE = "a=10.0.0.1,b=10.0.0.2,c=10.0.0.3"
FOUR_EACH = ("--nodes-per-machine", "4")


def init(folder, members, *more):
    return CliRunner().invoke(app, ["init", "--members", members, "--dir", str(folder), *more])


def configs(folder, machine="*"):
    return [load_config(path, {}) for path in sorted(folder.glob(f"{machine}/kvbus-*.toml"))]


def test_every_partition_has_one_replica_on_each_machine(tmp_path):
    assert "systemctl enable --now kvbus.target\n" in init(tmp_path, THREE, *FOUR_EACH).output
    found = configs(tmp_path)
    assert len({each.settings_fingerprint() for each in found}) == 1
    assert len({address for each in found for address in (each.listen.client, each.listen.http)}) == 24
    assert [each.listen.peer for each in found] == [member.peer for member in found[0].members]
    assert config_warnings(found[0]) == []
    topology = topology_of(found[0], None)
    assert (len(topology.groups), topology.raft_groups) == (4, 32)
    assert all(len({host_of(topology.members[node].client) for node in row}) == 3 for row in topology.owners)


def test_each_instance_of_the_unit_has_its_own_configuration_and_data(tmp_path):
    init(tmp_path, THREE, *FOUR_EACH)
    unit = (tmp_path / "b" / "kvbus@.service").read_text().replace("%i", "3")
    config = load_config(tmp_path / "b" / re.findall(r"--config /etc/kvbus/(.*)", unit)[0], {})
    assert (config.name, config.data_dir) == ("b-3", "/var/lib/" + re.findall(r"StateDirectory=(.*)", unit)[0])


@pytest.mark.parametrize(("option", "count"), [((), 4), (("--nodes-per-machine", "1"), 1)])
def test_a_machine_that_joins_is_a_new_rack(tmp_path, option, count):
    init(tmp_path, THREE, *FOUR_EACH)
    init(tmp_path, "d=10.0.0.4", *option)
    assert [(each.members[0].rack, len(each.join)) for each in configs(tmp_path, "d")] == [("d", 12)] * count
    assert "10.0.0.4 is the address of d-1" in init(tmp_path, "e=10.0.0.4").output


def test_existing_machines_get_the_nodes_that_they_lack(tmp_path):
    init(tmp_path, THREE, "--nodes-per-machine", "2")
    before = {path: path.read_bytes() for path in tmp_path.glob("*/kvbus-*.toml")}
    assert "raise --nodes-per-machine" in init(tmp_path, THREE, "--nodes-per-machine", "2").output
    assert "a-1 is at tcp://10.0.0.1:7400" in init(tmp_path, "a=10.0.0.9", *FOUR_EACH).output
    output = init(tmp_path, f"{THREE},d=10.0.0.4", *FOUR_EACH).output
    assert "systemctl enable --now kvbus.target" in output
    assert "--lost" not in output
    assert {path: path.read_bytes() for path in before} == before
    assert [(each.name, len(each.join)) for each in configs(tmp_path, "b")] == [
        ("b-1", 0), ("b-2", 0), ("b-3", 6), ("b-4", 6),
    ]  # fmt: skip
    assert [host_of(address) for address in configs(tmp_path, "d")[0].join[:3]] == ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
    for machine in "ad":
        wanted = re.findall(r"kvbus@(\d)\.service", (tmp_path / machine / "kvbus.target").read_text())
        assert wanted == ["1", "2", "3", "4"]
        assert "PartOf=kvbus.target" in (tmp_path / machine / "kvbus@.service").read_text()
    assert (tmp_path / "monitoring" / "targets.yml").read_text().count(":74") == 16


def test_a_data_centre_has_at_most_one_replica_per_machine(tmp_path):
    init(tmp_path, "a@east=10.0.0.1,b@east=10.0.0.2,c@west=10.0.0.3", *FOUR_EACH)
    assert configs(tmp_path, "a")[0].replicas == {"east": 2, "west": 1}


def test_unusable_requests_write_nothing(tmp_path):
    assert "shorten the machine's name" in init(tmp_path, "x" * 64 + "=10.0.0.1", *FOUR_EACH).output
    assert "at least 12" in init(tmp_path, THREE, *FOUR_EACH, "--expect-nodes", "5").output
    assert not list(tmp_path.iterdir())
    init(tmp_path, THREE)
    assert "omit --nodes-per-machine" in init(tmp_path, "d=10.0.0.4", *FOUR_EACH).output
    assert not (tmp_path / "d").exists()


def test_check_config_warns_if_machines_are_not_racks_and_fails_for_a_new_cluster(tmp_path):
    init(tmp_path, THREE, *FOUR_EACH)
    path = tmp_path / "a" / "kvbus-1.toml"
    path.write_text(re.sub(r'rack = "."', 'rack = "r1"', path.read_text()))
    assert "of 64 partitions have several replicas on host 10.0.0.1" in config_warnings(load_config(path, {}))[0]
    environment = {"KVBUS_NODE__DATA_DIR": str(tmp_path), "KVBUS_SECURITY__KEYS": str(tmp_path / "keys")}
    check = partial(CliRunner().invoke, app, ["check-config", "--config", str(path)], env=environment)
    assert check().exit_code == 0
    (tmp_path / "NEW_CLUSTER").touch()
    assert (check().exit_code, "give each machine its own rack in" in check().output) == (1, True)


@pytest.mark.parametrize(("host", "warns"), [("db1", True), ("[fd00::1]", True), ("127.0.0.1", False)])
def test_check_warns_without_failing(monkeypatch, host, warns):
    check = import_module("kvbus.cli.status.check")
    nodes = [{"client": f"tcp://{host}:7400"}, {"client": f"tcp://{host}:7410"}, {"client": None}]
    found = Survey(
        "a", {"cluster": "c", "keyspaces": {}}, {"nodes": nodes, "owners": [[0, 1], [1, 2]], "moving": []}, [], {}
    )
    monkeypatch.setattr(check, "connected", lambda *_: nullcontext())
    monkeypatch.setattr(check, "survey_cluster", lambda *_: found)
    monkeypatch.setattr(check, "findings", lambda _: [])
    done = CliRunner().invoke(app, ["check", "--output", "json"])
    assert (done.exit_code, json.loads(done.stdout)["ok"]) == (0, True)
    assert ("1 of 2 partitions have several replicas" in done.stderr) == warns


@pytest.mark.parametrize(("groups", "warns"), [({"bank": 1}, True), ({"bank": 2}, False), ({}, False)])
def test_check_warns_if_the_raft_groups_cannot_use_all_nodes(monkeypatch, groups, warns):
    check = import_module("kvbus.cli.status.check")
    nodes = [{"client": None, "status": status} for status in ("up", "up", "up", "up", "gone")]
    found = Survey(
        "a",
        {"cluster": "c", "keyspaces": {}},
        {"nodes": nodes, "owners": [[0, 1], [2, 3]], "moving": [], "raft_groups": groups},
        [],
        {},
    )
    monkeypatch.setattr(check, "connected", lambda *_: nullcontext())
    monkeypatch.setattr(check, "survey_cluster", lambda *_: found)
    monkeypatch.setattr(check, "findings", lambda _: [])
    done = CliRunner().invoke(app, ["check", "--output", "json"])
    assert (done.exit_code, "can use only 2 of the 4 nodes" in done.stderr) == (0, warns)


def test_the_actual_number_of_nodes_chooses_the_partitions(tmp_path):
    init(tmp_path, THREE, "--nodes-per-machine", "8")
    assert load_config(tmp_path / "a" / "kvbus-1.toml", {}).partitions == 256


def test_many_machines_keep_the_partitions_that_earlier_versions_chose(tmp_path):
    init(tmp_path, ",".join(f"m{number}=10.0.0.{number}" for number in range(1, 25)))
    assert load_config(tmp_path / "m1" / "kvbus.toml", {}).partitions == 64


@pytest.mark.parametrize("name", ["kvbus.toml", "kvbus-1.toml", "kvbus-3.toml"])
@pytest.mark.parametrize(
    "text",
    [
        '[storage]\nmemory_budget = "512MiB"\n',
        "",
        "cluster = 1\nlisten = 2\n",
        '[node]\nname = "a-1"\ndata_dir = "/d"\n',
        '[node]\nname = "a-1"\ndata_dir = "/d"\n[cluster]\nname = "x"\ninitial_members = [{ name = "a-1" }]\n',
        "[node\n",
    ],
)
def test_an_invalid_file_is_named_with_the_fix(tmp_path, name, text):
    init(tmp_path, THREE, "--nodes-per-machine", "2")
    (tmp_path / "a" / name).write_text(text)
    result = init(tmp_path, "d=10.0.0.4")
    assert (result.exit_code, f"{tmp_path / 'a' / name} " in result.stderr.replace(":", " ")) == (1, True)
    assert "or remove the file" in result.stderr
    assert not (tmp_path / "d").exists()


def test_a_file_that_has_lost_its_last_sections_is_not_copied_to_a_new_node(tmp_path):
    init(tmp_path, THREE)
    path = tmp_path / "a" / "kvbus.toml"
    path.write_text(path.read_text().partition("[security]")[0])
    assert f"{path} has no [security]" in init(tmp_path, "d=10.0.0.4").output


def test_a_stray_file_does_not_become_a_scrape_target(tmp_path):
    init(tmp_path, THREE, "--nodes-per-machine", "2")
    rmtree(tmp_path / "monitoring")
    (tmp_path / "a" / "kvbus.toml").write_text("[storage]\n")
    result = CliRunner().invoke(app, ["init", "--monitoring", "--dir", str(tmp_path)])
    assert (result.exit_code, "a/kvbus.toml" in result.stderr) == (1, True)


def test_copies_of_a_numbered_file_are_not_taken_for_nodes(tmp_path):
    init(tmp_path, THREE, "--nodes-per-machine", "2")
    copy(tmp_path / "a" / "kvbus-1.toml", tmp_path / "a" / "kvbus-1.old.toml")
    init(tmp_path, "d=10.0.0.4")
    assert len(configs(tmp_path, "d")) == 2
    copy(tmp_path / "a" / "kvbus-1.toml", tmp_path / "a" / "kvbus.toml")
    assert "a/kvbus.toml" in init(tmp_path, "e=10.0.0.5").stderr


def test_a_replacement_with_fewer_nodes_names_the_nodes_to_remove(tmp_path):
    init(tmp_path, THREE, "--nodes-per-machine", "3")
    rmtree(tmp_path / "b")
    replaced = init(tmp_path, "b=10.0.0.22", "--nodes-per-machine", "1").output
    assert "  kvbus leave b-2,b-3 --lost\n" in replaced
    added = init(tmp_path, "d=10.0.0.4").output
    assert "--lost" not in added
    assert "10.0.0.2:" not in replaced + added
    # The directory keeps no record of the nodes of a machine that joined later.
    rmtree(tmp_path / "d")
    assert "kvbus leave NAME --lost" in init(tmp_path, "d=10.0.0.44", "--nodes-per-machine", "2").output
