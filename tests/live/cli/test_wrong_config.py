"""An invalid setting, port or data directory aborts the start with a one-line error that names the fix."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from kvbus.local.folder import ClusterFolder
from tests.live.command_server import environment
from tests.live.local_cluster import LocalCluster, run_kvbus
from tests.live.ports import free_base_port, taken


def config(folder: Path, *, name: str = "n1", cluster: str = "one", data: str = "data", more: str = "") -> Path:
    """Write a one-node configuration on free ports."""
    base = free_base_port(1)
    path = folder / f"{name}-{cluster}.toml"
    path.write_text(
        f'[node]\nname = "{name}"\ndata_dir = "{data}"\n'
        f'[listen]\nclient = "tcp://127.0.0.1:{base}"\npeer = "tcp://127.0.0.1:{base + 1}"\n'
        f'gossip = "tcp://127.0.0.1:{base + 2}"\nhttp = "127.0.0.1:{base + 3}"\n'
        f'[cluster]\nname = "{cluster}"\n{more}'
    )
    return path


def complaint(*arguments: str) -> str:
    """Run a command that must exit with status 1, and return its one-line error."""
    done = run_kvbus(*arguments)
    assert done.returncode == 1, done.stdout + done.stderr
    lines = [line for line in done.stderr.splitlines() if line.startswith("kvbus: ")]
    assert len(lines) == 1, done.stderr
    assert "Traceback" not in done.stderr
    return lines[0].removeprefix("kvbus: ")


def run_until_ready(path: Path) -> None:
    """Run a node in the foreground until it is serving, then send SIGTERM and assert that it exits with 0."""
    node = subprocess.Popen(
        [sys.executable, "-m", "kvbus", "node", "--config", str(path)],
        env=environment(),
        stderr=subprocess.PIPE,
        text=True,
    )
    assert node.stderr is not None
    with node.stderr:
        assert any('"event": "serving"' in line for line in node.stderr)
        node.terminate()
        node.stderr.read()
    assert node.wait(timeout=15) == 0


@pytest.fixture
def data(tmp_path: Path) -> Path:
    folder = tmp_path / "data"
    folder.mkdir()
    (folder / "NEW_CLUSTER").touch()
    return folder


@pytest.fixture(scope="module")
def used_data(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the used data directory of the stopped node n1 of a cluster named "one"."""
    folder = tmp_path_factory.mktemp("used") / "data"
    folder.mkdir()
    (folder / "NEW_CLUSTER").touch()
    run_until_ready(config(folder.parent))
    return folder


@pytest.mark.parametrize("command", ["node", "check-config"])
def test_unknown_setting_is_reported_with_a_suggestion(tmp_path: Path, command: str) -> None:
    path = config(tmp_path, more="partitons = 64\n")
    message = complaint(command, "--config", str(path))
    assert message == f"{path}: [cluster] partitons: unknown key partitons; did you mean partitions?"


def test_an_unknown_variable_is_named(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVBUS_CLUSTER__PARTITONS", "64")
    message = complaint("node", "--config", str(config(data.parent)))
    assert message == "KVBUS_CLUSTER__PARTITONS in the environment: unknown key partitons; did you mean partitions?"


def test_missing_data_directory_error_suggests_mkdir(tmp_path: Path) -> None:
    message = complaint("node", "--config", str(config(tmp_path, data="nowhere")))
    assert "data_dir" in message
    assert message.endswith(f"or create it: mkdir -p {tmp_path / 'nowhere'}")


@pytest.mark.parametrize(("offset", "key"), [(0, "client"), (1, "peer"), (2, "gossip"), (3, "http")])
def test_port_in_use_is_reported(data: Path, offset: int, key: str) -> None:
    path = config(data.parent)
    base = int(path.read_text().partition('client = "tcp://127.0.0.1:')[2].partition('"')[0])
    with taken(base + offset):
        message = complaint("node", "--config", str(path))
    assert message.startswith(f"[listen] {key} = ")
    assert str(base + offset) in message
    assert "choose another port" in message


def test_another_nodes_data_directory_is_refused(used_data: Path) -> None:
    message = complaint("node", "--config", str(config(used_data.parent, name="n9")))
    assert message == f"{used_data} belongs to node 'n1', not 'n9'; correct [node] name or data_dir"


def test_another_clusters_data_directory_is_refused(used_data: Path) -> None:
    message = complaint("node", "--config", str(config(used_data.parent, cluster="two")))
    assert message == f"{used_data} belongs to cluster 'one', not 'two'; correct [cluster] name or [node] data_dir"


def test_directory_with_unrelated_files_is_refused(data: Path) -> None:
    (data / "holiday.jpg").write_bytes(b"")
    message = complaint("node", "--config", str(config(data.parent)))
    assert "has files but no node.json; restore that file, or give the node its own data directory" in message


def test_a_directory_that_is_in_use_is_refused(unharmed_cluster: LocalCluster, tmp_path: Path) -> None:
    in_use = unharmed_cluster.node("n1").data_dir
    message = complaint("node", "--config", str(config(tmp_path, cluster=unharmed_cluster.folder.name, data=in_use)))
    assert message.startswith(f"{in_use} is used by another process")


def test_unknown_mode_is_rejected(data: Path) -> None:
    path = config(data.parent, more='[keyspaces.ledger]\nmode = "ca"\n')
    assert complaint("node", "--config", str(path)).endswith("no mode 'ca' is installed; choose one of: ap, cp")


def test_cluster_up_names_the_taken_port_and_leaves_nothing_behind(tmp_path: Path) -> None:
    base = free_base_port(3)
    with taken(base + 11):
        message = complaint("cluster", "up", "--dir", str(tmp_path / "c"), "--base-port", str(base))
    assert message.startswith(
        f"port {base + 11} (n2's peer port) is in use by another process; choose others with --base"
    )
    assert not (tmp_path / "c").exists()


@pytest.mark.long
def test_failed_cluster_up_restores_the_previous_settings(tmp_path: Path) -> None:
    folder, other = tmp_path / "c", tmp_path / "other.toml"
    # Only the node can notice that its data directory belongs to another engine.
    other.write_text("[storage]\nengine = 'memory'\n")
    place = ("--dir", str(folder))
    base = free_base_port(1)
    try:
        assert not run_kvbus("cluster", "up", *place, "--nodes", "1", "--base-port", str(base)).returncode
        assert not run_kvbus("cluster", "down", *place).returncode
        before = (folder / "n1" / "config.toml").read_text()
        message = complaint("cluster", "up", *place, "--config", str(other), "--base-port", str(free_base_port(1)))
        assert "engine" in message
        assert message.endswith(f"start them individually with: kvbus cluster start NAME --dir {folder}")
        assert (folder / "n1" / "config.toml").read_text() == before
        assert not run_kvbus("cluster", "up", *place).returncode
    finally:
        run_kvbus("cluster", "down", *place)


def test_cluster_folder_that_is_a_file_or_dangling_link_is_reported(tmp_path: Path) -> None:
    file, link = tmp_path / "c", tmp_path / "link"
    file.write_text("a file")
    link.symlink_to(tmp_path / "nothing")
    for command in ("up", "status"):
        for path in (file, link):
            assert (
                complaint("cluster", command, "--dir", str(path)) == f"{path} is not a directory; choose another --dir"
            )


def test_cluster_up_names_the_extra_file_for_its_invalid_settings(tmp_path: Path) -> None:
    extra = tmp_path / "extra.toml"
    for text, problem in (
        ("[keyspaces.default]\nreads = 1\n", "[keyspaces.default] reads: unknown key reads"),
        ("[listen]\nclient = 'tcp://127.0.0.1:1'\n", "[listen] is generated for each node by cluster up"),
        ("cluster = 1\n", "[cluster]: 1 is wrong: it should be a table of settings"),
    ):
        extra.write_text(text)
        place = ("--dir", str(tmp_path / "c"), "--base-port", str(free_base_port(3)))
        message = complaint("cluster", "up", *place, "--config", str(extra))
        assert message.startswith(f"{extra}: {problem}")
        assert not (tmp_path / "c" / "n1").exists()


def test_node_that_exits_during_cluster_up_is_reported_with_its_error(tmp_path: Path) -> None:
    folder = tmp_path / "c"
    (folder / "n2" / "data").mkdir(parents=True)
    (folder / "n2" / "data" / "holiday.jpg").write_bytes(b"")
    message = complaint("cluster", "up", "--dir", str(folder), "--base-port", str(free_base_port(3)))
    assert message.startswith("n2 exited during start-up: kvbus: ")
    assert "give the node its own data directory" in message
    assert not (folder / "cluster.json").exists()


@pytest.mark.long
def test_emptied_node_is_rebuilt_and_so_is_its_old_directory(tmp_path: Path) -> None:
    folder = tmp_path / "c"
    place = ("--dir", str(folder))
    try:
        assert not run_kvbus("cluster", "up", *place, "--nodes", "2", "--base-port", str(free_base_port(2))).returncode
        assert not run_kvbus("put", "k", "v", *place).returncode
        assert not run_kvbus("cluster", "stop", "n2", *place).returncode
        data = folder / "n2" / "data"
        data.rename(folder / "elsewhere")
        data.mkdir()
        assert not run_kvbus("cluster", "start", "n2", *place).returncode
        assert any(run_kvbus("get", "k", "--r", "2", *place).returncode == 0 for _ in range(50)), "not filled"
        assert not run_kvbus("cluster", "stop", "n2", *place).returncode
        data.rename(folder / "new")
        (folder / "elsewhere").rename(data)
        assert not run_kvbus("cluster", "start", "n2", *place).returncode
        assert '"event": "rolled_back"' in ClusterFolder(folder).node("n2").log.read_text(encoding="utf-8")
    finally:
        run_kvbus("cluster", "down", *place)


def test_folder_without_a_cluster_suggests_cluster_up(tmp_path: Path) -> None:
    for command in (("get", "k"), ("cluster", "status"), ("cluster", "down")):
        assert complaint(*command, "--dir", str(tmp_path)).endswith(f"create one: kvbus cluster up --dir {tmp_path}")


def test_corrupt_cluster_json_is_reported(tmp_path: Path) -> None:
    (tmp_path / "cluster.json").write_text("{")
    assert str(tmp_path / "cluster.json") in complaint("cluster", "status", "--dir", str(tmp_path))


def test_check_config_prints_the_effective_configuration(tmp_path: Path) -> None:
    done = run_kvbus("check-config", "--config", str(config(tmp_path)), "-o", "json")
    assert done.returncode == 0
    effective = json.loads(done.stdout)
    keyspace = {
        "mode": "ap",
        "placement": "keys",
        "r": "quorum",
        "w": "quorum",
        "availability": "always",
        "conflicts": "siblings",
    }
    assert effective["keyspaces"] == {"default": {**keyspace, "typed": False}}
    assert effective["node"]["data_dir"] == str(tmp_path / "data")
