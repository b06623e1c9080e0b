"""The configuration loader names the source of each invalid setting and fills in the defaults."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import pytest
import tomli_w

from kvbus.config.loader import NodeConfig, load_config
from kvbus.core.keyspace import DroppedKeyspace, Keyspace
from kvbus.core.topology import Topology
from kvbus.errors import ConfigError
from kvbus.ports.engine import EngineSettings

MINIMAL = '[node]\nname = "n1"\ndata_dir = "data"\n'
THREE = """
[node]
name = "n2"
data_dir = "/var/lib/kvbus"
dc = "dc2"

[listen]
client = "tcp://127.0.0.1:7410"
peer = "tcp://127.0.0.1:7411"
gossip = "tcp://127.0.0.1:7412"
http = "127.0.0.1:7413"

[cluster]
name = "demo"
partitions = 128
replicas = { dc1 = 2, dc2 = 1 }
initial_members = [
  { name = "n1", client = "tcp://a:1", peer = "tcp://a:2", gossip = "tcp://a:3", rack = "r7" },
  { name = "n2", client = "tcp://b:1", peer = "tcp://b:2", gossip = "tcp://b:3", dc = "dc2", weight = 2 },
  { name = "n3", client = "tcp://c:1", peer = "tcp://c:2", gossip = "tcp://c:3" },
]

[keyspaces.default]
w = 3

[keyspaces.Ledger]
r = 1
availability = "quorum"
conflicts = "newest"

[durability]
sync = "interval"
interval_ms = 200

[storage]
memory_budget = "64MiB"
compression = "zstd"
"""


def load(folder: Path, text: str, environ: Mapping[str, str] | None = None) -> NodeConfig:
    path = folder / "config.toml"
    path.write_text(text, encoding="utf-8")
    return load_config(path, environ or {})


def refusal(folder: Path, text: str, environ: Mapping[str, str] | None = None) -> str:
    with pytest.raises(ConfigError) as caught:
        load(folder, text, environ)
    message = str(caught.value)
    assert "\n" not in message
    return message.replace(str(folder / "config.toml"), "FILE")


def test_name_and_data_dir_make_a_single_node_cluster(tmp_path: Path) -> None:
    config = load(tmp_path, MINIMAL)
    assert [member.name for member in config.members] == ["n1"]
    assert config.members[0].client == config.listen.client == "tcp://127.0.0.1:7400"
    assert (config.partitions, config.replicas, config.engine, config.storage) == (64, 3, "lsm", EngineSettings())
    assert config.data_dir == str(tmp_path / "data")
    assert not config.faults_enabled
    default = config.keyspaces["default"]
    assert (default.mode, default.n, default.r, default.w, default.availability) == (
        "ap",
        1,
        "quorum",
        "quorum",
        "always",
    )


def test_every_section_is_read(tmp_path: Path) -> None:
    config = load(tmp_path, THREE)
    assert (config.name, config.cluster, config.data_dir) == ("n2", "demo", "/var/lib/kvbus")
    assert config.replicas == {"dc1": 2, "dc2": 1}
    assert [(m.name, m.dc, m.rack, m.weight) for m in config.members] == [
        ("n1", "dc1", "r7", 1.0),
        ("n2", "dc2", "r1", 2.0),
        ("n3", "dc1", "r1", 1.0),
    ]
    assert {name: (k.n, k.r, k.w, k.availability, k.conflicts) for name, k in config.keyspaces.items()} == {
        "default": (3, "quorum", 3, "always", "siblings"),
        "Ledger": (3, 1, "quorum", "quorum", "newest"),
    }
    assert (config.storage.sync, config.storage.interval_ms) == ("interval", 200)
    assert (config.storage.memory_bytes, config.storage.compression) == (64 << 20, "zstd")


def test_the_members_make_a_topology(tmp_path: Path) -> None:
    config = load(tmp_path, THREE)
    topology = Topology.first(members=config.members, partitions=config.partitions, replicas=config.replicas)
    assert len(topology.owners) == 128
    assert all(len(owners) == 3 for owners in topology.owners)


def test_the_environment_wins_over_the_file(tmp_path: Path) -> None:
    environ = {
        "KVBUS_NODE__DATA_DIR": "2024",
        "KVBUS_CLUSTER__PARTITIONS": "32",
        "KVBUS_CLUSTER__REPLICAS": "{ dc1 = 1, dc2 = 1 }",
        "KVBUS_KEYSPACES__DEFAULT__W": "1",
        "KVBUS_KEYSPACES__LEDGER__AVAILABILITY": "always",
        "KVBUS_KEYSPACES__FRESH__R": "2",
        "KVBUS_FAULTS__ENABLED": "true",
        "KVBUS_DIR": "/elsewhere",
        "PATH": "/bin",
    }
    config = load(tmp_path, THREE, environ)
    assert config.data_dir == str(tmp_path / "2024")
    assert (config.partitions, config.replicas, config.faults_enabled) == (32, {"dc1": 1, "dc2": 1}, True)
    assert config.keyspaces["default"].w == 1
    assert config.keyspaces["Ledger"].availability == "always"
    assert config.keyspaces["fresh"].r == 2


def test_keyspace_from_the_environment_is_added_to_the_default(tmp_path: Path) -> None:
    for text in (MINIMAL, MINIMAL + "[keyspaces]\n"):
        keyspaces = load(tmp_path, text, {"KVBUS_KEYSPACES__CARTS__R": "1", "KVBUS_CLUSTER__REPLICAS": "3"}).keyspaces
        assert {name: keyspace.r for name, keyspace in keyspaces.items()} == {"default": "quorum", "carts": 1}
        assert list(load(tmp_path, text).keyspaces) == ["default"]


@pytest.mark.parametrize("replicas", ["1", "5", "{ dc1 = 5 }"])
def test_r_and_w_default_to_a_majority(tmp_path: Path, replicas: str) -> None:
    default = load(tmp_path, f"{MINIMAL}[cluster]\nreplicas = {replicas}\n").keyspaces["default"]
    assert (default.r, default.w, default.preset) == ("quorum", "quorum", "R+W>N")


@pytest.mark.parametrize("replicas", ["4", "{ dc1 = 2, dc2 = 2 }"])
def test_four_replicas_in_two_data_centres_need_both_quorums(tmp_path: Path, replicas: str) -> None:
    text = THREE.replace("{ dc1 = 2, dc2 = 1 }", replicas).replace("w = 3", "w = 3\nr = 2")
    with pytest.raises(ConfigError, match=r'Ledger.*no default r and w; write r = "local_quorum"'):
        load(tmp_path, text)
    assert load(tmp_path, text.replace("r = 1", "r = 1\nw = 1")).keyspaces["Ledger"].w == 1


def test_joining_node_needs_quorums_if_only_the_cluster_knows_its_data_centres(tmp_path: Path) -> None:
    members = load(tmp_path, THREE).members
    document = Topology.first(members=members, partitions=8, replicas={"dc1": 2, "dc2": 2}).state
    config = load(tmp_path, MINIMAL + '[cluster]\njoin = ["tcp://a:1"]\n')
    with pytest.raises(ConfigError, match=r"keyspaces.default.*no default r and w"):
        config.with_topology(document)
    stored = replace(document, keyspaces=(Keyspace(name="default", r="local_quorum"),))
    assert config.with_topology(stored).keyspaces["default"].r == "local_quorum"
    dropped = replace(document, dropped=(DroppedKeyspace("default", 0, "ap"),))
    assert config.with_topology(dropped).keyspaces == {}


def test_join_addresses_may_come_from_the_environment(tmp_path: Path) -> None:
    config = load(tmp_path, MINIMAL, {"KVBUS_CLUSTER__JOIN": '["tcp://a:7400", "tcp://b:7400"]'})
    assert config.join == ("tcp://a:7400", "tcp://b:7400")


def test_members_may_come_from_the_environment(tmp_path: Path) -> None:
    member = '{ name = "n1", client = "tcp://a:1", peer = "tcp://a:2", gossip = "tcp://a:3" }'
    config = load(tmp_path, MINIMAL, {"KVBUS_CLUSTER__INITIAL_MEMBERS": f"[{member}]"})
    assert config.members[0].peer == "tcp://a:2"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[cluster]\npartitons = 3", "FILE: [cluster] partitons: unknown key partitons; did you mean partitions?"),
        (
            "[keyspaces.a]\ntyped = true\nconflicts = 'siblings'",
            "FILE: [keyspaces.a] conflicts: a typed keyspace merges concurrent writes by their type; "
            "remove this setting",
        ),
        ("[clutser]\nname = 'x'", "FILE: [clutser]: unknown section clutser; did you mean cluster?"),
        (
            "[keyspaces.a]\nwrites = 1",
            "FILE: [keyspaces.a] writes: unknown key writes; known here: "
            "mode, placement, typed, value_bytes, quota_bytes, history_ms, r, w, availability, conflicts",
        ),
        (
            "[cluster]\ninitial_members = [{ name = 'n1', perr = 'x' }]",
            "FILE: [cluster] initial_members[0] perr: unknown key perr; did you mean peer? (and 3 more)",
        ),
        ("[faults]\nenabled = 1", "FILE: [faults] enabled: 1 is wrong: it should be a valid boolean"),
        ("[cluster]\npartitions = '64'", "FILE: [cluster] partitions: '64' is wrong: it should be a valid integer"),
        (
            "[keyspaces.default]\nr = '2'",
            "FILE: [keyspaces.default] r: '2' is wrong: it should be a number, written without quotes, or 'one', "
            "'quorum', 'all', 'local_one', 'local_quorum' or 'each_quorum'",
        ),
        (
            "[cluster]\npartitions = 48",
            "FILE: [cluster] partitions: partitions = 48: use a power of two from 1 to 65536, such as 64",
        ),
        (
            "[cluster]\nreplicas = { dc1 = 0 }",
            "FILE: [cluster] replicas dc1: 0 is wrong: it should be greater than or equal to 1",
        ),
        (
            "[cluster]\nreplicas = { dc9 = 1 }",
            "FILE: [cluster] replicas: no member is in 'dc9', only in dc1; correct this or the members' dc",
        ),
        (
            "[cluster]\njoin = ['tcp://a:1']\ninitial_members = []",
            "FILE: [cluster] join: a joining node gets the members from the cluster; remove initial_members",
        ),
        (
            "[storage]\nengine = 'disk'",
            "FILE: [storage] engine: no engine 'disk' is installed; choose one of: lsm, memory, rocks",
        ),
        ("[keyspaces.a]\nmode = 'ca'", "FILE: [keyspaces.a] mode: no mode 'ca' is installed; choose one of: ap, cp"),
        (
            "[keyspaces.a]\nw = 4",
            "FILE: [keyspaces.a] w: a quorum of 4 exceeds N = 3; use 1 to 3, or raise [cluster] replicas",
        ),
        (
            "[keyspaces.'a b']\nr = 1",
            "FILE: [keyspaces.a b]: 'a b' is not a valid name; use 1 to 64 of A-Z a-z 0-9 _ . -",
        ),
        (
            "[durability]\nsync = 'never'",
            "FILE: [durability] sync: 'never' is wrong: it should be 'batch', 'interval' or 'none'",
        ),
        (
            "[listen]\npeer = 'localhost:1'",
            "FILE: [listen] peer: 'localhost:1' is not a valid address; write tcp://host:port",
        ),
        (
            "[listen]\npeer = 'tcp://h:70000'",
            "FILE: [listen] peer: 'tcp://h:70000' is not a valid address; write tcp://host:port",
        ),
        ("[listen]\nhttp = 'tcp://h:70'", "FILE: [listen] http: 'tcp://h:70' is not a valid address; write host:port"),
        (
            "[listen]\npeer = 'tcp://127.0.0.1:7400'",
            "FILE: [listen] peer: 'tcp://127.0.0.1:7400' is also used for client; use a different port for each",
        ),
        ("[node2]\n[cluster]\nname = 3", "FILE: [node2]: unknown section node2; did you mean node? (and 1 more)"),
    ],
)
def test_a_wrong_key_in_the_file_is_named(tmp_path: Path, text: str, message: str) -> None:
    assert refusal(tmp_path, MINIMAL + text) == message


def test_oversized_file_or_number_is_refused(tmp_path: Path) -> None:
    assert refusal(tmp_path, "#" * (5 << 20)).startswith("FILE cannot be read: it exceeds 4,194,304 bytes")
    for base in ("", "0x"):
        assert refusal(tmp_path, f"a = {base}{'9' * 5000}").startswith("FILE has a number with too many digits")


def test_invalid_toml_is_reported_with_its_position(tmp_path: Path) -> None:
    assert (
        refusal(tmp_path, "[node\n")
        == "FILE is not TOML: Expected ']' at the end of a table declaration (at line 1, column 6); fix it there"
    )


@pytest.mark.parametrize(
    ("variable", "value", "problem"),
    [
        ("KVBUS_CLUSTER__PARTITONS", "64", "unknown key partitons; did you mean partitions?"),
        ("KVBUS_CLUTSER__PARTITIONS", "64", "unknown section clutser; did you mean cluster?"),
        ("KVBUS_CLUSTER__PARTITIONS", "many", "'many' is wrong: it should be a valid integer"),
        (
            "KVBUS_CLUSTER__PARTITIONS",
            "48",
            "partitions = 48: use a power of two from 1 to 65536, such as 64",
        ),
        ("KVBUS_KEYSPACES__DEFAULT__MODE", "ca", "no mode 'ca' is installed; choose one of: ap, cp"),
        ("KVBUS_NODE__NAME__X", "1", "name is not a table"),
        ("KVBUS_LISTEN__CLIENT", "7400", "'7400' is not a valid address; write tcp://host:port"),
    ],
)
def test_a_wrong_variable_is_named(tmp_path: Path, variable: str, value: str, problem: str) -> None:
    assert refusal(tmp_path, MINIMAL, {variable: value}) == f"{variable} in the environment: {problem}"


def test_missing_key_error_names_the_file_and_the_variable(tmp_path: Path) -> None:
    message = refusal(tmp_path, "", {"KVBUS_NODE__NAME": "n1"})
    assert message == "FILE: [node] data_dir: is missing; add it, or set KVBUS_NODE__DATA_DIR"


def test_a_missing_file_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"nowhere\.toml does not exist; name a configuration file with --config"):
        load_config(tmp_path / "nowhere.toml", {})


def test_plaintext_beyond_loopback_needs_the_insecure_flag(tmp_path: Path) -> None:
    text = MINIMAL + '[listen]\nclient = "tcp://0.0.0.0:7400"\n'
    assert "set [security] insecure = true" in refusal(tmp_path, text)
    assert load(tmp_path, text + "[security]\ninsecure = true\n").insecure


@pytest.mark.parametrize("host", ["127.0.0.1", "127.9.9.9", "localhost", "[::1]"])
def test_loopback_needs_no_insecure_flag(tmp_path: Path, host: str) -> None:
    load(tmp_path, MINIMAL + f'[listen]\nclient = "tcp://{host}:7400"\n')


def test_the_node_must_be_among_the_members(tmp_path: Path) -> None:
    text = THREE.replace('name = "n2"\ndata', 'name = "n9"\ndata')
    assert "[node] name 'n9' is not among n1, n2, n3" in refusal(tmp_path, text)


@pytest.mark.parametrize("twice", ["n1", "tcp://a:1", "tcp://a:2"])
def test_duplicate_member_name_or_address_is_rejected(tmp_path: Path, twice: str) -> None:
    other = {"n1": '"n3"', "tcp://a:1": '"tcp://c:1"', "tcp://a:2": '"tcp://c:2"'}[twice]
    assert f"{twice!r} appears twice" in refusal(tmp_path, THREE.replace(other, f'"{twice}"'))


def test_node_and_its_member_entry_must_have_the_same_data_centre(tmp_path: Path) -> None:
    message = refusal(tmp_path, THREE.replace('dc = "dc2"\n', 'dc = "dc1"\n', 1))
    assert message == "FILE: [node] dc: 'dc1' is not 'dc2' as in initial_members; make them equal"


def test_two_keyspaces_with_one_hash_are_refused(tmp_path: Path) -> None:
    message = refusal(tmp_path, MINIMAL + "[keyspaces.orders-42795]\n[keyspaces.orders-91376]\n")
    assert message == (
        "FILE: [keyspaces.orders-91376]: its name has the same hash as that of 'orders-42795'; rename one of the two"
    )


def test_agreement_ignores_per_node_settings(tmp_path: Path) -> None:
    one = load(tmp_path, THREE)
    other = load(
        tmp_path,
        THREE.replace('name = "n2"\ndata', 'name = "n1"\ndata').replace('dc = "dc2"\n', "", 1).replace("741", "742"),
    )
    assert one.name != other.name
    assert one.settings_fingerprint() == other.settings_fingerprint()


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("128", "64"),
        ("dc1 = 2, dc2 = 1", "dc1 = 1, dc2 = 2"),
        ("Ledger", "ledger"),
        ("tcp://a:2", "tcp://a:9"),
        ('"r7"', '"r8"'),
    ],
)
def test_cluster_wide_difference_changes_the_agreement(tmp_path: Path, before: str, after: str) -> None:
    assert (
        load(tmp_path, THREE).settings_fingerprint()
        != load(tmp_path, THREE.replace(before, after)).settings_fingerprint()
    )


@pytest.mark.parametrize("setting", ["r = 2", "w = 2", 'availability = "always"', 'conflicts = "newest"'])
def test_cp_keyspace_rejects_quorum_and_conflict_settings(tmp_path: Path, setting: str) -> None:
    text = MINIMAL + f'[keyspaces.a]\nmode = "cp"\n{setting}\n'
    key = setting.partition(" ")[0]
    assert refusal(tmp_path, text).startswith(f"FILE: [keyspaces.a] {key}: mode cp always uses a majority quorum")
    load(tmp_path, text.replace('"cp"', '"ap"'))


def test_effective_configuration_of_a_cp_keyspace_round_trips(tmp_path: Path) -> None:
    config = load(tmp_path, MINIMAL + '[keyspaces.a]\nmode = "cp"\n')
    assert load(tmp_path, tomli_w.dumps(config.effective())) == config


def test_effective_configuration_round_trips(tmp_path: Path) -> None:
    config = load(tmp_path, THREE)
    assert load(tmp_path, tomli_w.dumps(config.effective())) == config


def test_join_settings_from_the_environment_round_trip(tmp_path: Path) -> None:
    environ = {
        "KVBUS_CLUSTER__JOIN": '["tcp://a:1", "tcp://b:1"]', "KVBUS_NODE__HOST": "c",
        "KVBUS_LISTEN__CLIENT": "tcp://0.0.0.0:7400", "KVBUS_SECURITY__INSECURE": "true",
    }  # fmt: skip
    config = load(tmp_path, MINIMAL, environ)
    assert (config.join, config.members[0].client) == (("tcp://a:1", "tcp://b:1"), "tcp://c:7400")
    assert load(tmp_path, tomli_w.dumps(config.effective())) == config


def test_text_that_toml_would_misread_is_escaped(tmp_path: Path) -> None:
    strange = 'a "quoted" \\ back\x7fslash é ☃\n'
    path = tmp_path / "config.toml"
    path.write_text(tomli_w.dumps({"node": {"name": "n1", "data_dir": strange}}), encoding="utf-8")
    assert load_config(path, {}).data_dir == str(tmp_path / strange)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_windows_encodings_and_line_endings_are_read(tmp_path: Path, encoding: str, end: str) -> None:
    path = tmp_path / "n1.toml"
    path.write_bytes(f'[node]{end}name = "n1"{end}data_dir = "Käse"{end}'.encode(encoding))
    assert load_config(path, {}).data_dir == str(tmp_path / "Käse")


def test_a_mode_name_may_have_any_letter_case(tmp_path: Path) -> None:
    assert load(tmp_path, MINIMAL + '[keyspaces.a]\nmode = "AP"\n').keyspaces["a"].mode == "ap"


def test_a_mode_of_another_distribution_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    metadata = tmp_path / "yours-1.0.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: yours\nVersion: 1.0\n", encoding="utf-8")
    declared = "[kvbus.modes]\nyours = tests.conformance.example_mode:PrimaryPlugin\n"
    (metadata / "entry_points.txt").write_text(declared, encoding="utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    assert load(tmp_path, MINIMAL + '[keyspaces.a]\nmode = "yours"\n').keyspaces["a"].mode == "yours"


def test_credentials_cannot_be_both_set_and_removed(tmp_path: Path) -> None:
    text = MINIMAL + "[security]\ncredentials_removed = true\n"
    assert load(tmp_path, text).credentials_removed
    assert "credentials_removed: cannot be combined with keys" in refusal(tmp_path, text + 'keys = "keys"\n')
