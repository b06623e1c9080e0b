"""check-config and a starting node warn about settings that are valid but probably mistakes."""

from dataclasses import replace
from pathlib import Path

import pytest

from kvbus.config.loader import NodeConfig, load_config
from kvbus.config.warnings import config_warnings
from kvbus.core.keyspace import Keyspace

LISTEN = {"client": "tcp://127.0.0.1:7400", "peer": "tcp://127.0.0.1:7401", "gossip": "tcp://127.0.0.1:7402"}


def config(folder: Path, *, members: int = 3, cluster: str = "", **listen: str) -> NodeConfig:
    """Return the configuration of n1. ``listen`` overrides its listen addresses but not its member entry."""
    entries = [
        ", ".join(
            [f'name = "n{n + 1}"', *(f'{key} = "{at.replace(":74", f":{74 + n}")}"' for key, at in LISTEN.items())]
        )
        for n in range(members)
    ]
    lines = [f'{key} = "{address}"' for key, address in (LISTEN | listen).items()]
    text = [
        "[node]",
        'name = "n1"',
        'data_dir = "data"',
        "[listen]",
        *lines,
        "[security]",
        "insecure = true",
        "[cluster]",
    ]
    text += [cluster, f"initial_members = [{', '.join(f'{{ {entry} }}' for entry in entries)}]"]
    path = folder / "n1.toml"
    path.write_text("\n".join(text), encoding="utf-8")
    return load_config(path, {})


def test_matching_listen_address_causes_no_warning(tmp_path: Path) -> None:
    assert config_warnings(config(tmp_path)) == []
    assert config_warnings(config(tmp_path, peer="tcp://0.0.0.0:7401")) == []


@pytest.mark.parametrize("peer", ["tcp://127.0.0.1:7409", "tcp://0.0.0.0:7409", "tcp://10.0.0.1:7401"])
def test_mismatched_listen_address_warning_names_both_addresses(tmp_path: Path, peer: str) -> None:
    (warning,) = config_warnings(config(tmp_path, peer=peer))
    assert peer in warning
    assert LISTEN["peer"] in warning


def test_wildcard_member_address_causes_a_warning(tmp_path: Path) -> None:
    everywhere = config(tmp_path).members[1]
    found = replace(config(tmp_path), members=(config(tmp_path).members[0], replace(everywhere, peer="tcp://*:7411")))
    (warning,) = [warning for warning in config_warnings(found) if "wildcard" in warning]
    assert "tcp://*:7411" in warning


def test_replication_factor_above_the_member_count_is_capped_with_a_warning(tmp_path: Path) -> None:
    found = config(tmp_path, cluster="replicas = 5")
    assert found.keyspaces["default"].n == 3
    (warning,) = config_warnings(found)
    assert "5 replicas" in warning
    assert "can hold only 3" in warning


def test_single_node_with_defaults_causes_no_warning(tmp_path: Path) -> None:
    assert config_warnings(config(tmp_path, members=1)) == []


@pytest.mark.parametrize(
    ("replicas", "witness", "warning"),
    [
        ({"east": 2, "west": 2}, False, "without east or without west no majority is left for the CP keyspace bank"),
        ({"east": 3, "west": 2}, False, "without east no majority"),
        ({"east": 2, "west": 2}, True, None),
        ({"east": 1, "west": 1, "north": 1}, False, None),
    ],
)
def test_warning_if_losing_a_data_centre_loses_the_cp_majority(
    tmp_path: Path, replicas: dict[str, int], witness: bool, warning: str | None
) -> None:
    plain = config(tmp_path, members=6)
    dcs = [dc for dc, count in replicas.items() for _ in range(count)]
    members = [replace(member, dc=dc) for member, dc in zip(plain.members, dcs, strict=False)]
    if witness:
        members.append(replace(plain.members[-1], dc="north", witness=True))
    spaces = {"bank": Keyspace(name="bank", mode="cp")}
    found = config_warnings(replace(plain, members=tuple(members), replicas=replicas, keyspaces=spaces))
    assert [line[: len(warning or "")] for line in found] == ([] if warning is None else [warning])


def test_data_centre_without_replicas_causes_a_warning(tmp_path: Path) -> None:
    plain = config(tmp_path, members=3)
    members = tuple(replace(member, dc=dc) for member, dc in zip(plain.members, ("east", "east", "west"), strict=True))
    (warning,) = config_warnings(replace(plain, members=members, replicas={"east": 2}))
    assert warning.startswith("[cluster] replicas has no entry for west")


@pytest.mark.parametrize(("engine", "count"), [("lsm", 0), ("memory", 0), ("rocks", 1)])
def test_engine_that_ignores_a_quota_causes_a_warning(tmp_path: Path, engine: str, count: int) -> None:
    keyspaces = {"default": Keyspace(name="default"), "logs": Keyspace(name="logs", quota_bytes=1)}
    warnings = config_warnings(replace(config(tmp_path), engine=engine, keyspaces=keyspaces))
    assert ["quota of keyspace logs" in warning for warning in warnings] == [True] * count


@pytest.mark.parametrize(
    ("cluster", "groups"),
    [
        ("partitions = 256", None),
        ("partitions = 4096\nraft_groups = 8", None),
        ("partitions = 4096", 4096),
        ("partitions = 4096\nraft_groups = 512", 512),
    ],
)
def test_many_raft_groups_cause_a_warning(tmp_path: Path, cluster: str, groups: int | None) -> None:
    warnings = config_warnings(config(tmp_path, cluster=cluster))
    assert [each.partition(",")[0] for each in warnings] == [f"CP keyspaces get {groups} Raft groups"] * bool(groups)
