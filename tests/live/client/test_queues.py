"""Job queues with real threads."""

from kvbus import LocalStore


def test_thread_renews_the_lease_of_a_job_in_a_local_store(tmp_path):
    with LocalStore(tmp_path / "store") as store, store.client(deadline_ms=20_000) as client:
        queue = client.queue("job/", int, lease_ms=5000)
        queue.put(1)
        with queue.claim(wait_ms=20_000):
            rival = queue.claim(wait_ms=6000)
        assert (rival, queue.stats()) == (None, (0, 0, 0, 0))
