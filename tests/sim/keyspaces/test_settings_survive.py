"""Every keyspace setting survives the file, ``check-config``, ``apply``, a switch, a dump, a backup and a restore."""

import json
import re
import shlex

import pytest
from typer.main import get_command

from kvbus.backup.manifest import Manifest
from kvbus.backup.survey import survey_members
from kvbus.backup.targets import Target, prepare_targets, restore_late_settings
from kvbus.cli.cluster import keyspace as commands
from kvbus.config.keyspace_plan import plan_keyspaces, setting_text
from kvbus.config.loader import load_config
from kvbus.config.schema import KeyspaceSection
from kvbus.core.capabilities import BUILT_IN, CONSISTENCY_SETTINGS
from kvbus.core.keyspace import Keyspace
from kvbus.transfer.dump_info import Dumps, with_dump_info
from kvbus.transfer.records import Number, Record, Version, record_line, record_of
from tests.sim.support.backups import NOW_MS, back_up, perform
from tests.sim.support.node_requests import ask
from tests.sim.support.switches import cluster, served, switch

EXAMPLES = {
    "mode": "cp",
    "placement": "tags",
    "typed": True,
    "value_bytes": 20_000,
    "quota_bytes": 10_000_000_000,
    "history_ms": 60_000,
    "r": 1,
    "w": 3,
    "availability": "quorum",
    "conflicts": "newest",
}
"""A value other than the default for each key of ``[keyspaces.NAME]``."""
NEEDS = {"history_ms": {"mode": "cp"}}
"""The further settings without which an example is refused."""
PERMANENT = ("placement", "typed")
each_setting = pytest.mark.parametrize(("key", "value"), EXAMPLES.items())


def section(key):
    return {**NEEDS.get(key, {}), key: EXAMPLES[key]}


def reported(world):
    return ask(world, "n1", "hello", v=1)["keyspaces"]


def apply(world, name, settings):
    for step in plan_keyspaces({name: KeyspaceSection(**settings)}, reported(world), BUILT_IN):
        assert ask(world, "n1", "admin.keyspace", name=name, **step.settings)["ok"]
        world.timeline.run(0.2)


def requested_by(command_line, monkeypatch):
    """Return the settings that a ``kvbus keyspace`` command would send."""
    requests = []
    monkeypatch.setattr(commands, "_request_change", lambda name, settings, *rest, is_new: requests.append(settings))
    get_command(commands.app).main(shlex.split(command_line)[2:], standalone_mode=False)
    return requests[0]


@pytest.fixture(scope="module")
def world():
    """A cluster that has one keyspace for each example, which ``apply`` has added under the setting's name."""
    world = cluster("ap", partitions=1, values={})
    for key in EXAMPLES:
        apply(world, key, section(key))
    world.timeline.run(3)
    return world


@pytest.fixture(scope="module")
def backup(world):
    manifest = Manifest(cluster="c", taken_at_ms=NOW_MS, is_point_in_time=True, keyspaces=back_up(world)[0])
    return Manifest.decode(manifest.encode())


def test_every_setting_has_an_example_that_is_not_its_default():
    assert EXAMPLES.keys() == KeyspaceSection.model_fields.keys()
    assert all(value != getattr(Keyspace(name="k"), key) for key, value in EXAMPLES.items())


@each_setting
def test_file_and_check_config_keep_the_setting(key, value, tmp_path):
    file = tmp_path / "node.toml"
    file.write_text(
        '[node]\nname = "n1"\ndata_dir = "d"\n[cluster]\njoin = ["tcp://127.0.0.1:1"]\n'
        "[keyspaces.k]\n" + "".join(f"{setting_text(*each)}\n" for each in section(key).items())
    )
    config = load_config(file, {})
    assert getattr(config.keyspaces["k"], key) == value
    assert config.effective()["keyspaces"]["k"][key] == value


@each_setting
def test_apply_adds_a_keyspace_with_the_setting(world, key, value):
    assert reported(world)[key][key] == value
    assert plan_keyspaces({key: KeyspaceSection(**section(key))}, reported(world), BUILT_IN) == []


@pytest.mark.parametrize("key", [key for key in EXAMPLES if key not in ("mode", *PERMANENT)])
def test_apply_changes_the_setting_and_resets_it(world, key):
    name, keyspaces = "mode" if key in NEEDS else "default", world.processes["n1"].node.keyspaces
    apply(world, name, section(key))
    assert getattr(keyspaces[name], key) == EXAMPLES[key]
    apply(world, name, NEEDS.get(key, {}))
    assert getattr(keyspaces[name], key) == getattr(Keyspace(name="default", r="quorum", w="quorum"), key)
    assert served(world).preset == "R+W>N"


def test_switch_keeps_every_setting_that_does_not_belong_to_the_mode():
    kept = {key: value for key, value in EXAMPLES.items() if key not in ("mode", *NEEDS, *CONSISTENCY_SETTINGS)}
    world = cluster("ap", partitions=1, values={}, **kept)
    switch(world)
    assert (served(world).mode, {key: getattr(served(world), key) for key in kept}) == ("cp", kept)


@each_setting
def test_dump_advises_a_command_that_adds_the_keyspace_with_the_setting(world, key, value, monkeypatch):
    [[record]] = with_dump_info([[Record(b"key", (Version(b"value", None),))]], reported(world))
    dumps = Dumps()
    dumps.add(record_of(json.loads(record_line(record), parse_int=Number)).info, names_keyspaces=True)
    command_line = re.fullmatch(r"add it \((.*)\)", dumps.advice(key))[1]
    assert requested_by(command_line, monkeypatch)[key] == value
    if key not in ("mode", *PERMANENT):
        options = command_line.removeprefix(f"kvbus keyspace add {key} --mode {section(key).get('mode', 'ap')}")
        assert requested_by(f"kvbus keyspace set {key} {options}", monkeypatch)[key] == value


@each_setting
def test_restore_creates_the_keyspace_with_the_setting(world, backup, key, value):
    targets = [Target(f"restored-{key}", key, backup.keyspaces[key])]
    survey = perform(world, survey_members())
    perform(world, prepare_targets(targets, survey, NOW_MS, NOW_MS))
    perform(world, restore_late_settings(targets, survey))
    assert reported(world)[f"restored-{key}"][key] == value
