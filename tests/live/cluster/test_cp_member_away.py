"""CP keyspaces under large writes while one of three members is down. Its backlog must not stall the others."""

from pathlib import Path
from random import Random
from threading import Event, Thread
from time import monotonic, sleep

import pytest

from kvbus.errors import ClientError
from kvbus.local.launch import readiness
from tests.live.local_cluster import LocalCluster, unstarted_cluster
from tests.live.polling import wait_for
from tests.live.processes import memory_bytes

MEMORY_BYTES, MARGIN_BYTES = 64 << 20, 150_000_000
WRITERS, KEYS, BATCH = 3, 700, 20
SETTINGS = '[keyspaces.default]\nmode = "cp"\n[storage]\nmemory_budget = "64MiB"\n'
AWAY_SECONDS = 300.0
LONGEST_STALL_SECONDS = 2.0
PATIENCE_SECONDS = 60.0


class Writer:
    """Overwrites its own keys with 10 KB values. ``written`` holds the last acknowledged values."""

    def __init__(self, nodes: LocalCluster, number: int) -> None:
        self.written: dict[bytes, bytes] = {}
        self.longest, self.failed, self.count = 0.0, list[str](), 0
        self._nodes, self._number = nodes, number
        self._is_over = Event()
        self._thread = Thread(target=self._write)
        self._thread.start()

    def stop(self) -> None:
        self._is_over.set()
        self._thread.join()

    def _write(self) -> None:
        rng = Random(self._number)
        with self._nodes.client(f"n{1 + self._number % 2}", deadline_ms=20_000) as client:
            while not self._is_over.is_set():
                self.count += 1
                value = b"%010d" % self.count * 1000
                items = {b"%d-%d" % (self._number, key): value for key in rng.sample(range(KEYS), BATCH)}
                begun = monotonic()
                replies = client.put_many(items.items(), raise_on_error=False)
                self.longest = max(self.longest, monotonic() - begun)
                self.failed += [repr(reply) for reply in replies if isinstance(reply, ClientError)]
                self.written |= items


def wait_for_leaders(nodes: LocalCluster) -> None:
    """Wait until each node knows a leader for every partition and is no longer a learner in any."""

    def reports() -> list:
        return [readiness(node.http) for node in nodes.nodes.values()]

    def is_settled(report) -> bool:
        return report and not report.get("partitions_without_leader") and not report.get("learner_of")

    wait_for(lambda: all(map(is_settled, reports())), reports, seconds=PATIENCE_SECONDS, pause_seconds=0.1)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_down_member_causes_no_stall_or_memory_growth_and_catches_up(tmp_path: Path) -> None:
    with unstarted_cluster(tmp_path, settings=SETTINGS) as nodes:
        nodes.start_within({"n1": (), "n2": (), "n3": ()})
        wait_for_leaders(nodes)
        nodes.kill("n3")
        sleep(3)
        writers = [Writer(nodes, number) for number in range(WRITERS)]
        begun, most = monotonic(), 0
        while monotonic() < begun + AWAY_SECONDS:
            most = max(most, *(memory_bytes(nodes.pid(name)) for name in ("n1", "n2")))
            sleep(0.1)
        longest = max(writer.longest for writer in writers)
        nodes.start_within({"n3": ()})
        sleep(3)
        for writer in writers:
            writer.stop()
        written = {key: value for writer in writers for key, value in writer.written.items()}
        megabytes = sum(writer.count for writer in writers) * BATCH // 100
        print(f"{megabytes} MB written, the longest write took {longest:.2f} s, {most / 1e6:.0f} MB of memory at most")
        assert [error for writer in writers for error in writer.failed] == []
        with nodes.client("n3", deadline_ms=20_000) as client:

            def found() -> list[bytes | None]:
                replies = client.get_many(written, stale=True, raise_on_error=False)
                return [None if isinstance(reply, ClientError) else reply.value for reply in replies]

            wait_for(
                lambda: found() == [*written.values()], "n3 lacks data", seconds=PATIENCE_SECONDS, pause_seconds=0.2
            )
    assert longest < LONGEST_STALL_SECONDS
    assert most <= MEMORY_BYTES + MARGIN_BYTES
