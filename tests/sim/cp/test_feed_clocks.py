"""The times and the retention of changes that are written while one of two running nodes has a wrong clock."""

import pytest

from tests.sim.support.feeds import HISTORY_MS, Consumer, cluster_with_history, history_keys

DAY_MS = 86_400_000


@pytest.mark.parametrize("error_ms", [-30 * DAY_MS, -2 * HISTORY_MS, 365 * DAY_MS])
def test_changes_are_neither_backdated_nor_kept_too_briefly_or_too_long(error_ms):
    with cluster_with_history() as cluster:
        consumer, processes = Consumer(cluster), cluster.world.processes
        markers = history_keys(cluster.world, "n2")
        for name in cluster.names:
            cluster.kill(name)
        processes["n1"].clock.jump_ms(error_ms)
        cluster.start("n1")
        cluster.start("n2")
        cluster.sleep(6)
        sent_ms = processes["n2"].clock.wall_ms()
        cluster.client(deadline_ms=15_000).put_many({f"{number}": "value" for number in range(60)})
        cluster.start("n3")
        processes["n1"].clock.jump_ms(-error_ms)
        cluster.sleep(HISTORY_MS / 2000)
        times_ms = [change.time_ms for batch in consumer.batches() for change in batch]
        assert len(times_ms) == 60
        assert min(times_ms) == pytest.approx(sent_ms + max(error_ms, 0), abs=5000)
        cluster.sleep(HISTORY_MS / 1000)
        assert history_keys(cluster.world, "n2") == markers
