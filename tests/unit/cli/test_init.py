"""``kvbus init`` generates valid node configurations, up-to-date credentials and a valid systemd unit."""

from pathlib import Path
from shutil import rmtree, which

import pytest

from kvbus.config.loader import NodeConfig, load_config
from kvbus.config.warnings import config_warnings
from kvbus.security.key_files import client_grants, cluster_keys
from kvbus.security.new_keys import add_client
from tests.programs import run_program
from tests.unit.cli.invocation import THREE, files, init


def config(folder: Path, name: str) -> NodeConfig:
    found = load_config(folder / name / "kvbus.toml", {})
    assert config_warnings(found) == []
    return found


def test_each_machine_has_its_own_config_with_shared_members_and_keys(tmp_path: Path) -> None:
    result = init(tmp_path / "prod", THREE)
    found = [config(tmp_path / "prod", name) for name in ("n1", "n2", "n3")]
    assert [each.listen.client for each in found] == [f"tcp://10.0.0.{number}:7400" for number in (1, 2, 3)]
    assert {(each.cluster, each.data_dir, each.raft_groups, each.members) for each in found} == {
        ("prod", "/var/lib/kvbus", 8, found[0].members)
    }
    assert [member.client for member in found[0].members] == [each.listen.client for each in found]
    assert len({cluster_keys(Path(each.keys)) for each in found}) == 1
    for number in (1, 2, 3):
        assert f"scp {tmp_path}/prod/n{number}/* root@10.0.0.{number}:/etc/kvbus/\n" in result


def test_clients_added_later_appear_in_each_machines_folder(tmp_path: Path) -> None:
    init(tmp_path / "prod", THREE)
    add_client(tmp_path / "prod" / "keys", "shop", "write", ())
    assert {grant.name for grant in client_grants(tmp_path / "prod" / "n2").values()} == {"admin", "shop"}


def test_host_names_and_ipv6_get_listen_addresses_that_zeromq_accepts(tmp_path: Path) -> None:
    init(tmp_path / "prod", " n1 = db1.example.com, n2=[fd00::2] ,n3=FD00::3,", "--insecure")
    first, second, third = (config(tmp_path / "prod", name) for name in ("n1", "n2", "n3"))
    assert (first.listen.client, first.listen.http) == ("tcp://0.0.0.0:7400", "0.0.0.0:7403")
    assert (second.listen.peer, third.listen.peer) == ("tcp://[fd00::2]:7401", "tcp://[fd00::3]:7401")
    assert [member.gossip for member in third.members][::2] == ["tcp://db1.example.com:7402", "tcp://[fd00::3]:7402"]
    assert (first.keys, first.insecure) == ("", True)
    assert not (tmp_path / "prod" / "keys").exists()


def test_data_centres_have_up_to_three_replicas_each(tmp_path: Path) -> None:
    places = ["east"] * 4 + ["west"] * 2
    init(tmp_path / "prod", ",".join(f"n{number}@{dc}=10.0.0.{number}" for number, dc in enumerate(places, 1)))
    found = config(tmp_path / "prod", "n1")
    assert found.replicas == {"east": 3, "west": 2}
    assert (found.keyspaces["default"].r, found.keyspaces["default"].w) == ("local_quorum", "local_quorum")
    assert [member.dc for member in found.members] == places
    assert found.raft_groups == 16


def test_machines_added_later_join_with_the_existing_settings(tmp_path: Path) -> None:
    folder = tmp_path / "prod"
    init(folder, "n1@east=10.0.0.1,n2@east=10.0.0.2,n3@east=10.0.0.3")
    for name in ("n1", "n2", "n3"):
        with (folder / name / "kvbus.toml").open("a", encoding="utf-8") as file:
            file.write('[storage]\nmemory_budget = "512MiB"\n')
    (folder / "n3").rename(tmp_path / "lost")
    result = init(folder, "n3@east=10.0.0.9,n4@west=db4")
    replaced, fourth = (config(folder, name) for name in ("n3", "n4"))
    assert replaced.join == fourth.join == ("tcp://10.0.0.1:7400", "tcp://10.0.0.2:7400")
    assert (replaced.cluster, replaced.storage.memory_bytes) == ("prod", 512 << 20)
    assert [(member.dc, member.client) for member in fourth.members] == [("west", "tcp://db4:7400")]
    assert "KVBUS_CONNECT=10.0.0.1:7400,10.0.0.2:7400,10.0.0.9:7400,db4:7400\n" in result
    before = files(folder)
    assert "new nodes inherit its security settings; omit --insecure" in init(folder, "n5@east=10.0.0.5", "--insecure")
    assert "n5 has no data centre, but other machines do; write n5@DC=ADDRESS" in init(folder, "n5=10.0.0.5")
    (folder / "keys").rename(tmp_path / "safe")
    assert "restore the cluster's credentials" in init(folder, "n5@east=10.0.0.5")
    (tmp_path / "safe").rename(folder / "keys")
    assert files(folder) == before


def test_machines_added_later_keep_the_data_centre_of_the_leaders(tmp_path: Path) -> None:
    init(tmp_path, "n1@east=10.0.0.1,n2@east=10.0.0.2,n3@east=10.0.0.3")
    for path in tmp_path.glob("n?/kvbus.toml"):
        path.write_text(path.read_text("utf-8").replace("[cluster]\n", '[cluster]\nleader_dc = "east"\n'), "utf-8")
    init(tmp_path, "n4@west=10.0.0.4")
    assert [load_config(tmp_path / name / "kvbus.toml", {}).leader_dc for name in ("n1", "n4")] == ["east", "east"]


def test_machines_replaced_in_turn_join_the_current_members(tmp_path: Path) -> None:
    init(tmp_path, THREE)
    for name, host in (("n3", "db3"), ("n2", "10.0.0.12"), ("n1", "10.0.0.11")):
        rmtree(tmp_path / name)
        init(tmp_path, f"{name}={host}")
    assert config(tmp_path, "n2").join == ("tcp://10.0.0.1:7400", "tcp://db3:7400")
    assert set(config(tmp_path, "n1").join) == {"tcp://10.0.0.12:7400", "tcp://db3:7400"}


def test_address_is_reusable_once_the_old_members_folder_is_removed(tmp_path: Path) -> None:
    init(tmp_path, THREE)
    before = files(tmp_path)
    assert f"{tmp_path / 'n1'} already exists; move it" in init(tmp_path, THREE)
    assert "10.0.0.3 is the address of n3; give n4 its own" in init(tmp_path, "n4=10.0.0.3")
    assert files(tmp_path) == before
    rmtree(tmp_path / "n3")
    init(tmp_path, "n4=10.0.0.3")
    assert config(tmp_path, "n4").join == ("tcp://10.0.0.1:7400", "tcp://10.0.0.2:7400")


@pytest.mark.parametrize("there", ["n2", "keys"])
def test_nothing_is_overwritten(tmp_path: Path, there: str) -> None:
    (tmp_path / there).mkdir()
    assert f"{tmp_path / there} already exists; move it" in init(tmp_path, THREE)
    assert [path.name for path in tmp_path.iterdir()] == [there]


@pytest.mark.parametrize(
    ("members", "fix"),
    [
        (" ,", "write --members n1=10.0.0.1,"),
        ("10.0.0.1", "write NAME=ADDRESS, such as n1=10.0.0.1"),
        ("n1=", "write NAME=ADDRESS"),
        ("=10.0.0.1", "'' in '=10.0.0.1' is not a valid name"),
        ("../n1=10.0.0.1", "use 1 to 64 characters"),
        ("n1@=10.0.0.1", "use 1 to 64 characters"),
        ("keys=10.0.0.1", "choose another name"),
        ("n1=10.0.0.1:7400", "omit the port"),
        ("n1=tcp://10.0.0.1", "omit the port"),
        ("n1=10.0.0.1,n2=10.0.0.256", "'10.0.0.256' is not a valid address; use an IP address such as 10.0.0.1"),
        ("n1=localhost,n2=10.0.0.2", "use the address at which the other machines reach n1"),
        ("n1=10.0.0.1,n2=127.0.0.1", "use the address at which the other machines reach n2"),
        ("n1=0.0.0.0", "use the address at which the other machines reach n1"),
        ("n1=10.0.0.1,n1=10.0.0.2", "give each machine its own name"),
        ("n1=fd00::1,n2=[FD00::1]", "give each machine its own address"),
        ("n1@east=10.0.0.1,n2=10.0.0.2", "write n2@DC=ADDRESS"),
    ],
)
def test_bad_input_gets_one_line_with_the_fix_and_leaves_no_folder(tmp_path: Path, members: str, fix: str) -> None:
    result = init(tmp_path / "prod", members)
    assert result.startswith("kvbus: --members")
    assert fix in result
    assert result.count("\n") == 1
    assert not (tmp_path / "prod").exists()


def test_systemd_finds_nothing_wrong_with_the_unit(tmp_path: Path) -> None:
    analyze = which("systemd-analyze")
    if analyze is None:
        pytest.skip("there is no systemd-analyze: install it (Debian: systemd)")
    init(tmp_path / "prod", "n1=10.0.0.1")
    unit = (tmp_path / "prod" / "n1" / "kvbus.service").read_text(encoding="utf-8")
    assert "ExecStart=/opt/kvbus/bin/kvbus node" in unit
    # systemd-analyze requires the executable to exist.
    (tmp_path / "kvbus.service").write_text(unit.replace("/opt/kvbus/bin/kvbus", "/bin/true"), encoding="utf-8")
    done = run_program(analyze, "verify", str(tmp_path / "kvbus.service"))
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


def test_new_cluster_uses_saved_credentials(tmp_path: Path) -> None:
    init(tmp_path, THREE)
    for name in ("n1", "n2", "n3"):
        rmtree(tmp_path / name)
    saved = files(tmp_path / "keys")
    (tmp_path / "keys" / "clients.toml").rename(tmp_path / "aside")
    assert "clients.toml" in init(tmp_path, THREE)
    assert not (tmp_path / "n1").exists()
    (tmp_path / "aside").rename(tmp_path / "keys" / "clients.toml")
    assert "uses the existing credentials" in init(tmp_path, THREE)
    assert files(tmp_path / "keys") == saved
    assert cluster_keys(Path(config(tmp_path, "n1").keys)) == cluster_keys(tmp_path / "keys")


@pytest.mark.parametrize(
    ("nodes", "partitions", "groups"), [(3, 64, 8), (11, 64, 8), (19, 64, 16), (20, 256, 16), (48, 256, 64)]
)
def test_expected_size_sets_partitions_and_groups(tmp_path: Path, nodes: int, partitions: int, groups: int) -> None:
    assert "must be at least 3" in init(tmp_path, THREE, "--expect-nodes", "2")
    init(tmp_path, THREE, "--expect-nodes", str(nodes))
    found = config(tmp_path, "n1")
    assert (found.partitions, found.raft_groups) == (partitions, groups)
    assert "omit --expect-nodes" in init(tmp_path, "n4=10.0.0.4", "--expect-nodes", "30")
