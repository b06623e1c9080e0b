"""A rebuild on real processes loses no key and brings none back when its receiver and its senders are killed."""

from contextlib import suppress
from pathlib import Path
from time import monotonic

import pytest

from kvbus.local.folder import ClusterFolder
from kvbus.local.launch import start_stopped
from tests.live.bulk_data import (
    assert_replica_has_bulk_data,
    empty_directory,
    stats,
    wait_until_filled,
    write_bulk_data,
)
from tests.live.local_cluster import local_cluster
from tests.live.polling import wait_for

SETTINGS = '[cluster]\npartitions = 16\n[keyspaces.default]\n[keyspaces.bank]\nmode = "cp"\n'


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_kills_during_a_load_lose_nothing_and_bring_back_no_key(tmp_path):
    with local_cluster(tmp_path, settings=SETTINGS) as cluster:
        started_at, folder = monotonic(), ClusterFolder(cluster.folder)
        write_bulk_data(cluster)
        cluster.stop("n3")
        empty_directory(cluster, "n3", started_at)
        start_stopped(folder, "n3")

        def table_bytes():
            size_bytes = 0
            for path in Path(cluster.node("n3").data_dir).glob("table-*"):
                with suppress(FileNotFoundError):
                    size_bytes += path.stat().st_size
            return size_bytes

        for victims, size_bytes in ((["n3"], 15e6), (["n1", "n2"], 50e6)):
            wait_for(lambda size_bytes=size_bytes: table_bytes() > size_bytes)
            assert stats(cluster, "n3")["engine_loaded_bytes"]
            for name in victims:
                cluster.kill(name)
            assert table_bytes() < 90e6, "the rebuild had not ended"
            for name in victims:
                start_stopped(folder, name)
        wait_until_filled(cluster, "n3")
        assert_replica_has_bulk_data(cluster, "n3")
