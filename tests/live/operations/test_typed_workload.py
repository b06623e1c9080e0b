"""The typed workload of the simulator, run on real processes through kills, a network partition and rebalancing."""

import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from random import Random
from threading import Event, Lock
from time import monotonic, sleep

import pytest

from kvbus import ClientError
from kvbus.core.faults.partition_spec import parse_partition
from kvbus.local.launch import readiness
from kvbus.local.temporary import TemporaryCluster
from kvbus.torture.checks.typed import check_typed
from kvbus.torture.workloads.typed import TypedOperations
from tests.live import polling
from tests.typed_calls import perform

MODES = ("ap", "cp")
FOUNDERS = ("n1", "n2", "n3", "n4")
PATIENCE_SECONDS = 90.0
EXPECTED_ERRORS = {"timeout", "no_quorum", "unreachable", "shutting_down", "overloaded", "stale_epoch"}
wait_for = partial(polling.wait_for, seconds=PATIENCE_SECONDS, pause_seconds=0.2)


def wait_until_ready(cluster):
    wait_for(lambda: all(readiness(node.http).get("ready") is True for node in cluster.nodes.values()))


def have_converged(cluster):
    """Return whether no fallback holds data, and the replicas of each partition are equal."""
    found = {}
    for name in cluster.nodes:
        for mode in MODES:
            with cluster.client(name, keyspace=f"typed-{mode}") as client:
                if client.stats()["moving_replicas"] or client.stats()["ap_fallback_partitions"]:
                    return False
                for partition, digest in client.admin("digests")["digests"].items():
                    found.setdefault((mode, partition), set()).add(digest)
    return all(len(digests) == 1 for digests in found.values())


def kill_and_partition(cluster):
    """Apply one fault of each of the two kinds. Return 0, because no data directory is emptied."""
    wait_until_ready(cluster)
    sleep(1)
    cluster.nodes["n1"].kill()
    cluster.start("n1")
    cluster.cut(parse_partition("n1,n2 | n3,n4", list(cluster.nodes)))
    sleep(3)
    cluster.heal()
    wait_until_ready(cluster)
    sleep(2)
    return 0


def inject_faults(cluster):
    """Apply the faults, and return the time at which a data directory was emptied."""
    # A node with a new data directory restarts once if its previous start was less than 15 seconds ago.
    sleep(16)
    emptied = cluster.nodes["n2"]
    emptied.kill()
    emptied_at = monotonic()
    shutil.rmtree(emptied.data_dir)
    Path(emptied.data_dir).mkdir()
    cluster.launch("n2")
    wait_until_ready(cluster)
    for name in ("n1", "n3"):
        cluster.nodes[name].kill()
        sleep(4)
        cluster.start(name)
        wait_until_ready(cluster)
    cluster.cut(parse_partition("n1,n2 | n3,n4", list(cluster.nodes)))
    sleep(8)
    cluster.heal()
    sleep(3)
    with cluster.client(cluster.add()) as client:
        wait_for(lambda: not client.stats()["moving_replicas"])
    sleep(3)
    return emptied_at


@pytest.mark.parametrize(
    ("faults", "min_operations"), [(kill_and_partition, 200), pytest.param(inject_faults, 1000, marks=pytest.mark.long)]
)
@pytest.mark.timeout(600)
def test_no_update_is_lost_or_counted_twice(faults, min_operations):
    sources = {mode: TypedOperations(Random(mode), mode) for mode in MODES}
    drawing, is_over, errors = Lock(), Event(), set()

    def work(client, mode):
        while not is_over.wait(0.03):
            with drawing:
                operations = sources[mode].draw()
            for operation in operations:
                try:
                    perform(client, mode, operation, monotonic)
                except ClientError as error:
                    errors.add(error.code)

    keyspaces = {"default": {"mode": "ap"}} | {f"typed-{mode}": {"mode": mode, "typed": True} for mode in MODES}
    with TemporaryCluster(len(FOUNDERS), keyspaces) as cluster:
        with ExitStack() as stack, ThreadPoolExecutor(len(FOUNDERS) * len(MODES)) as pool:
            try:
                workers = [
                    pool.submit(work, stack.enter_context(cluster.client(name, keyspace=f"typed-{mode}")), mode)
                    for name in FOUNDERS
                    for mode in MODES
                ]
                emptied_at = faults(cluster)
            finally:
                is_over.set()
            for worker in workers:
                worker.result()
        wait_for(lambda: have_converged(cluster))
        for mode in MODES:
            with cluster.cluster_client(keyspace=f"typed-{mode}", deadline_ms=20_000) as client:
                for operation in sources[mode].final_reads():
                    perform(client, mode, operation, monotonic)
    for mode, source in sources.items():
        for operation in source.history:
            # The emptied directory may have held the only replica of a write that needed no quorum.
            operation.is_durable = operation.is_strict or operation.start > emptied_at
        verdict = check_typed(source.history, is_linearizable=mode == "cp")
        print(f"{mode}: {verdict.judged} of {len(source.history)} operations were acknowledged; {verdict.reason}")
        assert verdict.passed, verdict.details
        assert verdict.judged > min_operations
    assert errors <= EXPECTED_ERRORS
