"""``kvbus keyspace apply`` and ``kvbus cluster up --mode`` on node processes with data."""

from kvbus.client import Client
from tests.live.local_cluster import local_cluster, run_kvbus


def test_a_cluster_with_data_follows_up_and_apply(tmp_path):
    with local_cluster(tmp_path, settings="[keyspaces.default]\ntyped = true\n") as cluster:
        place = ("--dir", str(tmp_path))

        def state():
            with Client(cluster.addresses) as client:
                keyspaces = client.hello()["keyspaces"]
                return {name: each["mode"] for name, each in keyspaces.items()}, client.members("set")

        with Client(cluster.addresses) as client:
            client.add("set", "a")
        cluster.command("down")
        refused = run_kvbus("cluster", "up", "--mode", "cp", *place)
        assert (refused.returncode, "repeat the command with --yes" in refused.stderr) == (1, True)
        cluster.command("up", "--mode", "cp", "--yes")
        assert state() == ({"default": "cp"}, {b"a"})
        # The other nodes still run with the files from before the switch.
        cluster.stop("n2")
        cluster.start("n2")

        (file := tmp_path / "wanted.toml").write_text(
            '[keyspaces.default]\nmode = "ap"\ntyped = true\n[keyspaces.bank]\nmode = "cp"\n'
        )
        applied = run_kvbus("keyspace", "apply", str(file), "--yes", *place)
        assert applied.returncode == 0, applied.stderr
        assert "already match" in run_kvbus("keyspace", "apply", str(file), *place).stdout
        assert state() == ({"default": "ap", "bank": "cp"}, {b"a"})


def test_up_and_check_name_a_mode_that_a_node_ignores(tmp_path):
    with local_cluster(tmp_path, nodes=1) as cluster:
        place, file = ("--dir", str(tmp_path)), tmp_path / "n1" / "config.toml"
        assert run_kvbus("keyspace", "set", "default", "--mode", "cp", "--yes", *place).returncode == 0
        assert run_kvbus("check", *place).stderr == ""
        cluster.command("down")

        for done in (run_kvbus("cluster", "up", *place), run_kvbus("check", "--connect", cluster.addresses[0])):
            assert done.returncode == 0
            assert 'keyspace default has mode cp, and mode = "ap" in the file of n1 is ignored' in done.stderr
            assert "kvbus keyspace apply" in done.stderr
        assert run_kvbus("keyspace", "apply", str(file), "--yes", *place).returncode == 0
        assert run_kvbus("check", *place).stderr == ""

        assert f"kvbus keyspace apply {file}" in run_kvbus("cluster", "up", "--config", str(file), *place).stderr
        assert "kvbus keyspace set default --mode cp" in run_kvbus("cluster", "up", "--mode", "cp", *place).stderr
