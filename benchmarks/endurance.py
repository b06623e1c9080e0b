"""``python -m benchmarks.endurance``: check that a cluster stays level under a steady load and survives a spike.

``--rate`` and the spike change only the number of new sessions. The other workloads send about 120 calls per second at
any rate, so the rate says little about the capacity for keys with a TTL. :mod:`benchmarks.expiring_keys` measures that.
The slowest calls connect a new client or scan a queue. They are more than 1 % of the calls, so they determine the p99.
"""

import asyncio
import gc
import json
import logging
import os
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from statistics import quantiles
from time import monotonic
from typing import Annotated, cast

import typer

from benchmarks.endurance_checks import LEVEL_MINUTES, backlog_checks, checks
from benchmarks.endurance_samples import Report, Sample, Spike, mean_of, summary
from benchmarks.endurance_search import (
    SEARCH_SECONDS,
    SEARCH_TTL_MS,
    START_RATE,
    collected_keys,
    next_rate,
    sustainable_rate,
)
from benchmarks.harness import event_loop
from benchmarks.harness.machine import CpuTime, describe_machine
from benchmarks.harness.measurement import BenchmarkError
from benchmarks.loads.endurance import KEYSPACES, MODES, SESSION_TTL_MS, Load
from kvbus import AsyncClient, ClientError
from kvbus.core.tick import next_period
from kvbus.local.launch import readiness
from kvbus.local.temporary import TemporaryCluster
from tests.live.polling import poll
from tests.live.processes import memory_bytes

_SETTINGS = {
    "KVBUS_REPAIR__TOMBSTONE_GRACE_S": "20",
    # The caches of a small budget fill early, so that their growth is not mistaken for a leak.
    "KVBUS_STORAGE__MEMORY_BUDGET": "64MiB",
}
_SAMPLE_SECONDS = 5.0
_SAMPLES_PER_LINE = 6
_READY_SECONDS = 120.0
_STEADY_LOAD, _SPIKE_LOAD = 0.7, 3.0
"""The rates of the sessions, as multiples of the rate S that is sustainable together with the other workloads."""
_SPIKE_SECONDS = 120.0
_MIN_RECOVERY_SECONDS, _MAX_RECOVERY_SECONDS = 180.0, 1080.0
"""The run ends when the backlog has been at its earlier level for a minute.

The last sessions of the spike join the backlog 80 s after its end. The spare 0.3 S removes the excess within 920 s.
"""
_MIB = 1 << 20


def main(
    minutes: Annotated[float, typer.Option(ge=0.5, description="The duration of the steady load.")] = 30,
    rate: Annotated[
        int | None,
        typer.Option(
            ge=1,
            description="New AP sessions per second. CP gets a fifth as many. The rate counts as 0.7 S, where S is the "
            "rate that is sustainable together with the other workloads. Without this option, a search of five minutes "
            "finds S.",
        ),
    ] = None,
    spike: Annotated[
        bool, typer.Option("--spike", description="Add two minutes at 3 S, and check the recovery.")
    ] = False,
    result: Annotated[Path, typer.Option("--json", description="The file for the samples.")] = Path("endurance.json"),
) -> None:
    """Run mixed workloads on three nodes, with a rolling restart in the middle. Exit with 1 if a check fails."""
    if result.is_dir() or not os.access(result.parent, os.W_OK):
        raise typer.BadParameter(f"cannot write {result}; choose a file in an existing, writable directory")
    os.environ.update(_SETTINGS)
    # Locks log each retry. The summary counts the calls that fail in the end.
    logging.getLogger("kvbus").setLevel(logging.ERROR)
    # Garbage collection pauses in this process would be measured as cluster latency.
    gc.freeze()
    gc.set_threshold(20_000)
    report = _new_report(rate or 0)
    try:
        if rate is None:
            report["sustainable_rate"] = _find_sustainable_rate()
            report["rate"] = max(1, round(_STEADY_LOAD * report["sustainable_rate"]))
        _run_on_new_cluster(partial(_endure, seconds=minutes * 60, has_spike=spike), report, SESSION_TTL_MS, result)
    except* BenchmarkError as errors:
        sys.exit(str(errors.exceptions[0]))
    print(summary(report))
    outcomes = list(checks(report))
    for check in outcomes:
        print(f"{'ok    ' if check.passed else 'FAILED'} {check.text}")
    if round(minutes) < LEVEL_MINUTES:
        print(f"disk usage, memory and backlog are checked for growth only with --minutes {LEVEL_MINUTES} or more")
    print(f"the samples are in {result}")
    raise typer.Exit(0 if all(check.passed for check in outcomes) else 1)


class _Run:
    """A load on a cluster. Its samples are added to ``report``, which is saved as ``result`` while the run goes on."""

    def __init__(self, cluster: TemporaryCluster, load: Load, report: Report, result: Path | None) -> None:
        self.cluster, self.load, self.report, self._result = cluster, load, report, result
        self.began, self._cpu_time = monotonic(), CpuTime.read()

    @property
    def seconds(self) -> float:
        """The time of the last sample."""
        return self.report["samples"][-1]["seconds"] if self.report["samples"] else 0.0

    async def observe(self, phase: str, seconds: float) -> None:
        """Take samples for ``seconds``, and print the progress."""
        end = self.seconds + seconds
        while self.seconds < end - _SAMPLE_SECONDS / 2:
            elapsed = monotonic() - self.began
            await asyncio.sleep(next_period(elapsed, _SAMPLE_SECONDS) - elapsed)
            before, self._cpu_time = self._cpu_time, CpuTime.read()
            cpu_percent = self._cpu_time.busy_percent_since(before)
            await _sample(self.cluster, self.load, monotonic() - self.began, cpu_percent, self.report)
            if len(self.report["samples"]) % _SAMPLES_PER_LINE == 0:
                print(_progress(phase, self.report), flush=True)
                await asyncio.to_thread(self.save)

    def count_last_calls(self) -> None:
        """Add the calls that were in flight at the last sample to that sample."""
        interval, sample = self.load.take_interval(), self.report["samples"][-1]
        self.report["failures"] = dict(Counter(self.report["failures"]) + interval.failures)
        sample["calls"] += sum(map(len, interval.latencies_ms.values()))
        sample["failed"] += interval.failures.total()
        sample["refused"] = sample.get("refused", 0) + interval.refused

    def save(self) -> None:
        """Write the samples so far."""
        if self._result is not None and self.report["samples"]:
            self._result.write_text(json.dumps(self.report), encoding="utf-8")


def _new_report(rate: int) -> Report:
    return Report(machine={}, rate=rate, samples=[], restarts=[], failures={})


def _run_on_new_cluster(
    scenario: Callable[[_Run], Awaitable[None]], report: Report, ttl_ms: int, result: Path | None
) -> None:
    async def drive(cluster: TemporaryCluster) -> None:
        addresses = [node.client for node in cluster.nodes.values()]
        async with AsyncClient(addresses, keyspace="cp-locks", deadline_ms=5000) as client:
            # The first writes wait for the elections of the new cluster.
            await client.put_many(
                {f"warm-up/{number}": b"" for number in range(100)},
                ttl_ms=1000,
                deadline_ms=30_000,
                raise_on_error=False,
            )
            run = _Run(cluster, Load(client, addresses, report["rate"], ttl_ms), report, result)
            try:
                async with asyncio.TaskGroup() as tasks:
                    tasks.create_task(run.load.run())
                    await scenario(run)
                    run.load.stop()
                run.count_last_calls()
            finally:
                run.save()

    with TemporaryCluster(3, KEYSPACES) as cluster:
        report["machine"] = describe_machine(cluster.folder)
        event_loop.run(drive(cluster))


def _find_sustainable_rate() -> int:
    collected: list[float] = []

    async def search(run: _Run) -> None:
        while run.seconds < SEARCH_SECONDS - _SAMPLE_SECONDS / 2:
            await run.observe("search", _SAMPLE_SECONDS)
            collected.append(await asyncio.to_thread(collected_keys, run.cluster.nodes["n1"].http))
            run.load.rate = next_rate(run.load.rate, run.report["samples"], collected)

    report = _new_report(START_RATE)
    _run_on_new_cluster(search, report, SEARCH_TTL_MS, None)
    for cause, count in report["failures"].items():
        print(f"during the search, {count:,} calls failed: {cause}")
    rate = sustainable_rate(report["samples"], collected)
    print(f"S is {rate:,} AP sessions per second; --rate {round(_STEADY_LOAD * rate)} skips this search", flush=True)
    return rate


async def _endure(run: _Run, seconds: float, has_spike: bool) -> None:
    report = run.report
    async with asyncio.TaskGroup() as tasks:
        restarts = tasks.create_task(_restart_all(run.cluster, run.began, seconds / 2, report))
        await run.observe("steady", seconds)
        while not restarts.done():
            await run.observe("steady", _SAMPLE_SECONDS)
    if not has_spike:
        return
    rate = run.load.rate = round(report["rate"] * _SPIKE_LOAD / _STEADY_LOAD)
    spike = report["spike"] = Spike(rate=rate, start=run.seconds, end=run.seconds + _SPIKE_SECONDS)
    await run.observe("spike", _SPIKE_SECONDS)
    run.load.rate, spike["end"] = report["rate"], run.seconds
    await run.observe("recovery", _MIN_RECOVERY_SECONDS)
    while run.seconds < spike["end"] + _MAX_RECOVERY_SECONDS and not all(
        each.passed for each in backlog_checks(report)
    ):
        await run.observe("recovery", _SAMPLE_SECONDS)


def _progress(phase: str, report: Report) -> str:
    earlier, recent = report["samples"][:-_SAMPLES_PER_LINE], report["samples"][-_SAMPLES_PER_LINE:]
    last = recent[-1]
    seconds = last["seconds"] - (earlier[-1]["seconds"] if earlier else 0.0)
    return (
        f"{last['seconds'] / 60:4.1f} min, {phase}: "
        f"offered {sum(each.get('offered', 0) for each in recent) / seconds:,.0f}/s, "
        f"stored {sum(each['sessions']['ap'] for each in recent) / seconds:,.0f}/s, "
        f"highest p99 {max((ms for each in recent for ms in each['p99_ms'].values()), default=0):,.0f} ms, "
        f"lag {max((lag for each in recent for lag in each['lag_seconds'].values()), default=0)} s, "
        f"CPU {mean_of(recent, 'cpu_percent'):.0f} %, disk {sum(last['disk_mib'].values()):.0f} MiB, "
        f"memory {sum(last['memory_mib'].values()):.0f} MiB, {sum(report['failures'].values()):,} failed, "
        f"of which {sum(each.get('refused', 0) for each in report['samples']):,} were refused"
    )


async def _restart_all(cluster: TemporaryCluster, began: float, after_seconds: float, report: Report) -> None:
    await asyncio.sleep(began + after_seconds - monotonic())
    for name in list(cluster.nodes):
        stopped_at = monotonic() - began
        await asyncio.to_thread(_restart, cluster, name)
        report["restarts"].append((stopped_at, monotonic() - began))
        print(f"restarted {name} in {monotonic() - began - stopped_at:.0f} s", flush=True)


def _restart(cluster: TemporaryCluster, name: str) -> None:
    if not cluster.nodes[name].stop():
        raise BenchmarkError(f"{name} did not stop in time and was killed")
    cluster.launch(name)
    http = cluster.nodes[name].http
    poll(lambda: readiness(http).get("ready") or cluster.exit_message(name), seconds=_READY_SECONDS, pause_seconds=0.1)
    if not (state := readiness(http)).get("ready"):
        reason = cluster.exit_message(name) or state.get("reasons")
        raise BenchmarkError(f"{name} did not become ready after its restart: {reason}")


async def _sample(cluster: TemporaryCluster, load: Load, seconds: float, cpu_percent: float, report: Report) -> None:
    interval = load.take_interval()
    report["failures"] = dict(Counter(report["failures"]) + interval.failures)
    stats = await asyncio.to_thread(_stats, cluster)
    nodes = list(cluster.nodes.values())
    sample = Sample(
        seconds=seconds,
        sessions={mode: interval.sessions[mode] for mode in MODES},
        calls=sum(map(len, interval.latencies_ms.values())),
        failed=interval.failures.total(),
        offered=interval.offered,
        refused=interval.refused,
        disk_mib={node.name: _disk_bytes(Path(node.data_dir)) / _MIB for node in nodes},
        memory_mib={node.name: size / _MIB for node in nodes if node.pid and (size := memory_bytes(node.pid, "VmRSS"))},
        lag_seconds={
            mode: max(each[f"{mode}_collection_lag_seconds"] for each in stats.values()) for mode in MODES if stats
        },
        cpu_percent={"machine": cpu_percent},
        p99_ms={
            mode: quantiles(latencies, n=100, method="inclusive")[98]
            for mode, latencies in interval.latencies_ms.items()
            if len(latencies) > 1
        },
    )
    report["samples"].append(sample)


def _stats(cluster: TemporaryCluster) -> dict[str, dict[str, int]]:
    """Return the statistics of the nodes that respond. A node that is restarting is left out."""
    stats_by_node: dict[str, dict[str, int]] = {}
    for name, node in list(cluster.nodes.items()):
        if node.is_running():
            with suppress(ClientError), cluster.client(name, keyspace="cp-locks", deadline_ms=1000) as client:
                stats_by_node[name] = cast("dict[str, int]", client.stats())
    return stats_by_node


def _disk_bytes(folder: Path) -> int:
    size = 0
    for file in folder.rglob("*"):
        # A compaction may delete the file at any time.
        with suppress(FileNotFoundError):
            size += file.stat().st_blocks * 512
    return size


if __name__ == "__main__":
    typer.run(main)
