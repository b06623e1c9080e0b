"""The everyday events of a cluster with far more data than memory, each measured under a light mixed load."""

import os
import shutil
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryDirectory
from time import monotonic, sleep

from benchmarks.big_data.bounds import BEYOND_BUDGET_MIB, Bounds, PeakMemory
from benchmarks.harness import processes
from benchmarks.harness.measurement import BenchmarkError, Sample
from benchmarks.loads.mixed import DataSet, mixed_request
from benchmarks.loads.open_loop import RATE, under_load
from kvbus import ClientError
from kvbus.identity.handshake import INCARNATION_SECONDS
from kvbus.local.launch import readiness
from kvbus.local.temporary import TemporaryCluster
from kvbus_storage.options import EngineOptions
from tests.live.polling import wait_for

_LOAD_STEPS = 20
_CATCH_UP_SECONDS = 60
_EVENT_SECONDS = 7200.0
_CHECKED_KEYS = 200
_VICTIM = "n3"
_wait_for = partial(wait_for, seconds=_EVENT_SECONDS, pause_seconds=1)


def run(
    modes: Sequence[str], keys: int, value_bytes: int, budget_mib: int, down_seconds: int, *, only_transfers: bool
) -> Bounds:
    """Divide ``keys`` among one keyspace per mode, print a line for each event, and check the bounds."""
    # With the default grace period, no deleted or expired key would be collected during the run.
    os.environ.update(KVBUS_STORAGE__MEMORY_BUDGET=f"{budget_mib}MiB", KVBUS_REPAIR__TOMBSTONE_GRACE_S="60")
    print(f"{keys:,} keys of {value_bytes:,} bytes, memory budget {budget_mib} MiB, {RATE} operations per second")
    print(f"{'event':<18}{'seconds':>9}{'p50, ms':>9}{'p99, ms':>9}{'memory, MiB':>13}{'failed':>8}", flush=True)
    bounds, data_sets = Bounds(), [DataSet(mode, value_bytes) for mode in modes]
    keyspaces = {mode: {"mode": mode} for mode in modes}
    with TemporaryDirectory() as folder:
        with TemporaryCluster(3, keyspaces) as cluster:
            events, backup, dump = _Events(cluster, data_sets), f"{folder}/backup", f"{folder}/dump.jsonl"
            if only_transfers:
                events.load_in_order(keys // len(modes))
            else:
                events.measure("load", partial(events.load, keys // len(modes)))
                bounds.check("catch-up, s", _measure_outages(events, data_sets, down_seconds), _CATCH_UP_SECONDS)
            # Peers refuse an empty data directory for a node that has only just started.
            events.measure("no event", partial(sleep, 2 * INCARNATION_SECONDS))
            events.measure("rebuild", events.rebuild)
            events.measure("join", events.join)
            bounds.check("lost or wrong keys", sum(data.count_wrong_keys(events.addresses) for data in data_sets), 0)
            if not only_transfers:
                events.measure("backup", partial(_run_command, cluster, "backup", backup))
                _time_command(cluster, "dump", "--all-keyspaces", "--output", dump)
        for command in () if only_transfers else (("restore", backup), ("load", dump)):
            with TemporaryCluster(3, keyspaces) as empty:
                _time_command(empty, *command)
    bounds.check("failed operations", events.failures, 0)
    backlog_mib = EngineOptions(memory_bytes=budget_mib << 20).max_frozen_bytes >> 20
    bounds.check("memory of a node and its worker, MiB", events.peak_mib, budget_mib + backlog_mib + BEYOND_BUDGET_MIB)
    return bounds


def _measure_outages(events: _Events, data_sets: Sequence[DataSet], down_seconds: int) -> float:
    """Measure a rolling restart and an outage of one node, and return the seconds that the node needs to catch up."""
    events.measure("rolling restart", events.restart_each_node)
    earlier = [len(data.changes) for data in data_sets]
    events.measure("one node down", partial(events.keep_down, down_seconds))
    missed = [list(data.changes)[count:] for data, count in zip(data_sets, earlier, strict=True)]
    return events.measure("catch-up", partial(events.catch_up, missed))


def _run_command(cluster: TemporaryCluster, *arguments: str) -> None:
    processes.run(processes.module("kvbus", *arguments, "--connect", cluster.nodes["n1"].client), _EVENT_SECONDS)


def _time_command(cluster: TemporaryCluster, *arguments: str) -> None:
    started_at = monotonic()
    _run_command(cluster, *arguments)
    print(f"{'kvbus ' + arguments[0]:<18}{monotonic() - started_at:9.0f}", flush=True)


class _Events:
    """The events, and the failures and the peak memory of those that have been measured."""

    def __init__(self, cluster: TemporaryCluster, data_sets: Sequence[DataSet]) -> None:
        self._cluster, self._data_sets = cluster, data_sets
        self.addresses = [node.client for node in cluster.nodes.values()]
        self.failures = self.peak_mib = 0

    def measure(self, name: str, event: Callable[[], None]) -> float:
        """Run an event under load, print its figures and return its duration in seconds."""
        memory = PeakMemory(lambda: [node.pid for node in list(self._cluster.nodes.values()) if node.pid])
        load = under_load(self.addresses, partial(mixed_request, self._data_sets), event)
        seconds, peak_mib, failures = load.seconds, memory.stop(), load.failures.total()
        sample = Sample.of(load.all_latencies_us(), seconds)
        latencies = f"{sample.p50_us / 1000:9.1f}{sample.p99_us / 1000:9.1f}"
        print(f"{name:<18}{seconds:9.0f}{latencies}{peak_mib:13}{failures:8}", flush=True)
        for cause, count in load.failures.most_common(5):
            print(f"  {count} times {cause}", flush=True)
        self.failures += failures
        self.peak_mib = max(self.peak_mib, peak_mib)
        return seconds

    def load(self, keys: int) -> None:
        """Write the keys from another process, because a thread would delay the measured requests."""
        with ProcessPoolExecutor(1, get_context("spawn")) as pool:
            for step in range(1, _LOAD_STEPS + 1):
                for data in self._data_sets:
                    numbers = range(data.loaded, keys * step // _LOAD_STEPS)
                    pool.submit(DataSet(data.keyspace, data.value_bytes).load, self.addresses, numbers).result()
                    data.loaded = numbers.stop

    def load_in_order(self, keys: int) -> None:
        """Write the keys in the order in which the engines store them, so that their tables need no compaction."""
        for data in self._data_sets:
            data.load(self.addresses, sorted(range(keys), key=data.position))
            data.loaded = keys

    def restart_each_node(self) -> None:
        for name in self._cluster.nodes:
            self._cluster.nodes[name].stop()
            self._start(name)

    def keep_down(self, seconds: int) -> None:
        self._cluster.nodes[_VICTIM].stop()
        sleep(seconds)

    def catch_up(self, missed: Sequence[list[int]]) -> None:
        """Start the stopped node, and wait until its own replicas have every change that it missed."""
        self._start(_VICTIM)
        for data, numbers in zip(self._data_sets, missed, strict=True):
            _wait_for(
                partial(self._has_changes, data, [each for each in numbers if data.changes[each]]), "the catch-up"
            )

    def _has_changes(self, data: DataSet, numbers: list[int]) -> bool:
        """Remove the numbers whose change has arrived, and return whether none is left.

        The gets read only the node's own replica, so they cause no read repair.
        """
        with self._cluster.client(_VICTIM, keyspace=data.keyspace) as client:
            while batch := numbers[-_CHECKED_KEYS:]:
                keys = [data.key(number) for number in batch]
                is_ap = data.keyspace == "ap"
                replies = client.get_many(keys, raise_on_error=False, r=1 if is_ap else None, stale=not is_ap)
                for number, reply in zip(batch, replies, strict=True):
                    if isinstance(reply, ClientError) or reply.values != data.values(number, is_changed=True):
                        return False
                del numbers[-_CHECKED_KEYS:]
        return True

    def rebuild(self) -> None:
        node = self._cluster.nodes[_VICTIM]
        node.stop()
        shutil.rmtree(node.data_dir)
        Path(node.data_dir).mkdir()
        self._start(_VICTIM)

    def join(self) -> None:
        with self._cluster.client(self._cluster.add()) as client:
            _wait_for(lambda: not client.stats()["moving_replicas"], "rebalancing")

    def _start(self, name: str) -> None:
        self._cluster.launch(name)

        def is_ready() -> bool:
            if (message := self._cluster.exit_message(name)) is not None:
                raise BenchmarkError(f"{name} has exited: {message}")
            return readiness(self._cluster.nodes[name].http).get("ready") is True

        _wait_for(is_ready, f"{name} is not ready")
