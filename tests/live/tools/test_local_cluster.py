"""The launcher that the other live tests rely on."""

from tests.live.local_cluster import local_cluster


def test_cluster_with_a_cp_keyspace_is_restored(tmp_path):
    with local_cluster(tmp_path, nodes=1, mode="cp") as cluster:
        cluster.kill("n1")
        cluster.restore()
        cluster.wait_until_whole()
        with cluster.client("n1") as client:
            assert client.get("whole").value == b"v"
