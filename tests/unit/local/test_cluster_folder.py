"""A local cluster's folder can be moved and copied, and new settings are merged with its existing ones."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
import tomli_w

from kvbus.config.loader import load_config
from kvbus.errors import ConfigError
from kvbus.local.config_files import relocated_nodes, write_configs
from kvbus.local.folder import PORT_NAMES, ClusterFolder, LocalNode, planned_node
from kvbus.security.new_keys import make_cluster
from tests.unit.local.cluster_files import BASE_PORT, make


def data_dirs(folder: Path) -> list[str]:
    """Return the data directories that the folder's nodes would use if they were started."""
    return [load_config(Path(node.config), {}).data_dir for node in relocated_nodes(ClusterFolder(folder))]


def as_written_before(folder: Path, nodes: list[LocalNode]) -> None:
    """Rewrite the data directories as absolute paths, as earlier versions wrote them."""
    for node in nodes:
        config = Path(node.config)
        config.write_text(config.read_text().replace('"data"', f'"{node.data_dir}"'))
    assert data_dirs(folder) == [node.data_dir for node in nodes]


@contextmanager
def running(node: LocalNode) -> Iterator[int]:
    """Run a process that looks like ``node``."""
    command = [sys.executable, "-c", "input()", node.config]
    with subprocess.Popen(command, stdin=subprocess.PIPE) as process:
        yield process.pid


@pytest.mark.parametrize("is_old", [False, True])
def test_a_copy_has_its_own_data_and_the_original_keeps_its_own(tmp_path: Path, is_old: bool) -> None:
    nodes = make(tmp_path / "first")
    if is_old:
        as_written_before(tmp_path / "first", nodes)
    shutil.copytree(tmp_path / "first", tmp_path / "copy")
    assert data_dirs(tmp_path / "copy") == [str(tmp_path / "copy" / name / "data") for name in ("n1", "n2")]
    assert data_dirs(tmp_path / "first") == [str(tmp_path / "first" / name / "data") for name in ("n1", "n2")]


@pytest.mark.parametrize("is_old", [False, True])
def test_a_folder_can_be_moved(tmp_path: Path, is_old: bool) -> None:
    nodes = make(tmp_path / "first")
    if is_old:
        as_written_before(tmp_path / "first", nodes)
    (tmp_path / "first").rename(tmp_path / "moved")
    assert data_dirs(tmp_path / "moved") == [str(tmp_path / "moved" / name / "data") for name in ("n1", "n2")]


def test_copied_node_that_would_use_the_originals_data_is_rejected(tmp_path: Path) -> None:
    (node,) = make(tmp_path / "first", nodes=1)
    config = Path(node.config)
    config.write_text(config.read_text().replace('"data"', f'"{tmp_path}/fast"'))
    shutil.copytree(tmp_path / "first", tmp_path / "copy")
    with pytest.raises(ConfigError, match="belongs to the cluster that this folder was copied from"):
        data_dirs(tmp_path / "copy")
    shutil.rmtree(tmp_path / "first")
    assert data_dirs(tmp_path / "copy") == [str(tmp_path / "fast")]


def test_running_node_is_recognised_after_a_move_or_symlink_but_not_in_a_copy(tmp_path: Path) -> None:
    (node,) = make(tmp_path / "first", nodes=1)
    (tmp_path / "link").symlink_to(tmp_path / "first")
    with running(node) as pid:
        ClusterFolder(tmp_path / "first").write([replace(node, pid=pid)])
        shutil.copytree(tmp_path / "first", tmp_path / "copy")

        def runs(folder: str) -> list[bool]:
            return [each.is_running() for each in ClusterFolder(tmp_path / folder).nodes()]

        assert (runs("first"), runs("link"), runs("copy")) == ([True], [True], [False])
        (tmp_path / "first").rename(tmp_path / "moved")
        assert runs("moved") == [True]


def test_new_ports_leave_all_other_settings_as_they_are(tmp_path: Path) -> None:
    folder = tmp_path / "c"
    make(folder, "[cluster]\npartitions = 16\n[keyspaces.carts]\nr = 1\n[limits]\nsiblings = 7\n", mode="cp")
    before = load_config(folder / "n1/config.toml", {})
    shutil.copytree(folder, tmp_path / "copy")
    (tmp_path / "copy/n2/config.toml").unlink()
    relocated_nodes(ClusterFolder(tmp_path / "copy"))
    make(tmp_path / "copy")
    after = load_config(tmp_path / "copy/n1/config.toml", {})
    assert (after.cluster, after.partitions, after.limits.siblings) == ("c", 16, 7)
    assert after.keyspaces == before.keyspaces


def test_a_new_file_of_settings_drops_no_keyspace_and_changes_no_mode(tmp_path: Path) -> None:
    folder = tmp_path / "c"
    first = '[keyspaces.carts]\nr = 1\n[keyspaces.ledger]\nmode = "cp"\n[limits]\nsiblings = 7\n'
    make(folder, first, mode="cp")
    make(folder, '[keyspaces.users]\nconflicts = "newest"\n[keyspaces.ledger]\n')
    config = load_config(folder / "n1/config.toml", {})
    modes = {name: keyspace.mode for name, keyspace in config.keyspaces.items()}
    assert modes == {"default": "cp", "carts": "ap", "ledger": "cp", "users": "ap"}
    assert config.keyspaces["carts"].r == 1


def test_newer_settings_override_older_ones_and_the_rest_are_kept(tmp_path: Path) -> None:
    folder = tmp_path / "c"
    make(folder, "[limits]\nvalue_bytes = 65536\nsiblings = 7\n[keyspaces.carts]\nr = 1\nw = 1\n")
    make(folder, '[limits]\nsiblings = 9\n[storage]\ncompression = "zstd"\n[keyspaces.carts]\nmode = "ap"\nr = 2\n')
    for name in ("n1", "n2"):
        config = load_config(folder / name / "config.toml", {})
        assert (config.limits.value_bytes, config.limits.siblings, config.storage.compression) == (65536, 9, "zstd")
        assert (config.keyspaces["carts"].r, config.keyspaces["carts"].w) == (2, 1)


def test_replicas_table_is_replaced_as_a_whole(tmp_path: Path) -> None:
    (node,) = make(tmp_path / "c", nodes=1)
    file = Path(node.config)
    file.write_text(file.read_text().replace("replicas = 1", "replicas = { dc1 = 1, dc2 = 1 }"))
    make(tmp_path / "c", "[cluster]\nreplicas = { dc1 = 1 }\n", nodes=1)
    assert load_config(file, {}).replicas == {"dc1": 1}


def test_a_keyspace_whose_mode_changes_drops_the_settings_of_the_other_mode(tmp_path: Path) -> None:
    folder = tmp_path / "c"
    make(folder, '[keyspaces.default]\nr = 1\n[keyspaces.carts]\nconflicts = "newest"\n')
    make(folder, '[keyspaces.carts]\nmode = "cp"\n', mode="cp")
    keyspaces = load_config(folder / "n1/config.toml", {}).keyspaces
    assert (keyspaces["default"].mode, keyspaces["carts"].mode) == ("cp", "cp")


def test_the_mode_of_the_command_line_wins_over_the_files(tmp_path: Path) -> None:
    make(tmp_path / "c", '[keyspaces.default]\nmode = "ap"\n', mode="cp")
    assert load_config(tmp_path / "c/n1/config.toml", {}).keyspaces["default"].mode == "cp"


def test_settings_invalid_for_one_node_change_no_files(tmp_path: Path) -> None:
    folder = tmp_path / "c"
    make(folder, "[limits]\nsiblings = 7\n")
    second = folder / "n2/config.toml"
    second.write_text(second.read_text() + "[keyspaces.carts]\nr = 2\n")
    before = {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    with pytest.raises(ConfigError, match="carts"):
        make(folder, "[limits]\nsiblings = 9\n[cluster]\nreplicas = 1\n")
    assert {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()} == before
    assert (folder / "n2/data").is_dir()


def test_a_new_cluster_whose_file_is_wrong_leaves_no_folder(tmp_path: Path) -> None:
    folder = tmp_path / "c"
    with ClusterFolder(folder).locked(), pytest.raises(ConfigError, match="did you mean siblings"):
        make(folder, "[limits]\nsibling = 9\n")
    assert not folder.exists()


def test_full_disk_error_names_the_file(tmp_path: Path) -> None:
    (tmp_path / "c/n1").mkdir(parents=True)
    (tmp_path / "c/n1/config.toml.new").symlink_to("/dev/full")
    with pytest.raises(OSError, match="No space left on device") as caught:
        make(tmp_path / "c")
    assert caught.value.filename == str(tmp_path / "c/n1/config.toml.new")


def test_concurrent_changes_to_a_cluster_are_serialised(tmp_path: Path) -> None:
    folder = tmp_path / "c"
    nodes = make(folder, nodes=30)

    def note(number: int) -> None:
        place = ClusterFolder(folder)
        with place.locked():
            place.set_pid(nodes[number].name, number)

    with ThreadPoolExecutor(len(nodes)) as commands:
        list(commands.map(note, range(len(nodes))))
    assert [node.pid for node in ClusterFolder(folder).nodes()] == list(range(len(nodes)))


def test_lock_waiter_recreates_a_removed_folder(tmp_path: Path) -> None:
    folder = tmp_path / "c"

    def make_file(number: int) -> None:
        with ClusterFolder(folder).locked():
            (folder / "file").touch(exist_ok=False)
            (folder / "file").unlink()

    with ThreadPoolExecutor(8) as commands:
        list(commands.map(make_file, range(500)))
    assert not folder.exists()


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_windows_encodings_and_line_endings_are_read(tmp_path: Path, encoding: str) -> None:
    folder = tmp_path / "c"
    nodes = make(folder, "[limits]\nsiblings = 7\n")
    as_written_before(folder, nodes)
    for node in nodes:
        file = Path(node.config)
        file.write_text(file.read_text(), encoding=encoding, newline="\r\n")
    folder.rename(tmp_path / "moved")
    assert data_dirs(tmp_path / "moved") == [str(tmp_path / "moved" / name / "data") for name in ("n1", "n2")]
    (tmp_path / "more.toml").write_text("[limits]\npending_ops = 9\n", encoding=encoding, newline="\r\n")
    planned = [planned_node(tmp_path / "moved", number, BASE_PORT) for number in range(2)]
    write_configs(planned, mode=None, extra=tmp_path / "more.toml", environ={})
    limits = load_config(tmp_path / "moved/n1/config.toml", {}).limits
    assert (limits.siblings, limits.pending_ops) == (7, 9)


def test_node_is_recognised_immediately_after_it_is_spawned(tmp_path: Path) -> None:
    (node,) = make(tmp_path / "first", nodes=1)
    for _ in range(30):
        with running(node) as pid:
            assert replace(node, pid=pid).is_running()


def test_zombie_and_kernel_thread_are_ruled_out_without_waiting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (node,) = make(tmp_path / "first", nodes=1)
    monkeypatch.setattr("kvbus.local.process.sleep", lambda seconds: pytest.fail("the check waited"))
    with subprocess.Popen([sys.executable, "-c", "", node.config]) as process:
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        for _ in range(10):
            assert not replace(node, pid=process.pid).is_running()
            assert not replace(node, pid=2).is_running()


def test_new_settings_keep_members_and_join_if_the_ports_are_unchanged(tmp_path: Path) -> None:
    nodes = make(tmp_path / "c")
    joined = planned_node(tmp_path / "c", 2, BASE_PORT)
    Path(joined.data_dir).mkdir(parents=True)
    listen = {purpose: getattr(joined, purpose) for purpose in PORT_NAMES}
    cluster = {"name": "c", "join": [nodes[0].client]}
    settings = {"node": {"name": "n3", "data_dir": "data"}, "listen": listen, "cluster": cluster}
    Path(joined.config).write_text(tomli_w.dumps(settings))
    (tmp_path / "more.toml").write_text("[limits]\nsiblings = 7\n")
    write_configs([*nodes, joined], mode=None, extra=tmp_path / "more.toml", environ={})
    configs = [load_config(Path(node.config), {}) for node in (*nodes, joined)]
    assert [config.limits.siblings for config in configs] == [7, 7, 7]
    assert [[member.name for member in config.members] for config in configs] == [["n1", "n2"], ["n1", "n2"], ["n3"]]
    assert configs[2].join == (nodes[0].client,)


def test_local_clusters_admin_key_is_found_if_it_exists(tmp_path: Path) -> None:
    place, keys = ClusterFolder(tmp_path / "first"), tmp_path / "keys"
    make(place.folder)
    make_cluster(keys)
    assert place.client_key({}) == ""
    assert place.client_key({"KVBUS_SECURITY__KEYS": str(keys)}) == str(keys / "admin.key")
    make(place.folder, f'[security]\nkeys = "{keys}"\n')
    assert place.client_key({}) == str(keys / "admin.key")
    (keys / "admin.key").rename(tmp_path / "mine.key")
    assert place.client_key({}) is None
