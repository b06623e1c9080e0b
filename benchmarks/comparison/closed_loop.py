"""The closed-loop benchmark runner, which starts the systems and measures the scenarios in rounds."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from time import sleep

from benchmarks.harness.machine import exact_cpu_seconds, least_disturbed
from benchmarks.harness.measurement import DiskResult, Sample, Scenario, System, SystemName
from benchmarks.harness.processes import Children
from benchmarks.systems.etcd import Etcd
from benchmarks.systems.kvbus_cluster import Kvbus, KvbusCp, KvbusRedis, KvbusSecured, KvbusTags
from benchmarks.systems.redis import Redis
from tests.live.polling import poll
from tests.live.processes import cpu_seconds

# A system is idle if all its servers together use at most this share of a core during one sample.
_IDLE_CORES = 0.1
_SAMPLE_SECONDS = 0.3
_SETTLE_SECONDS = 60.0
_IDLE_SECONDS = 1.0
_FIRST_USE_SECONDS = 0.1

Log = Callable[[str], None]


@dataclass(slots=True)
class Run:
    """The results of a run: samples by scenario, skipped systems with reasons, and idle CPU usage in percent.

    ``disturbed`` is the number of measurements that were discarded because of CPU steal. ``unsettled`` is the number
    of measurements that began although a system had not finished its background work.
    """

    results: dict[Scenario, list[Sample]] = field(default_factory=dict[Scenario, list[Sample]])
    disk_results: list[DiskResult] = field(default_factory=list[DiskResult])
    skipped: dict[str, str] = field(default_factory=dict[str, str])
    idle_percent: dict[SystemName, float] = field(default_factory=dict[SystemName, float])
    disturbed: int = 0
    unsettled: int = 0


def systems(children: Children) -> list[System]:
    """Return all systems that can be measured, without starting them."""
    return [make(children) for make in (Etcd, Kvbus, KvbusCp, KvbusRedis, KvbusSecured, KvbusTags, Redis)]


def measure(
    scenarios: Sequence[Scenario], children: Children, *, rounds: int, seconds: float, log: Log, run: Run
) -> None:
    """Measure ``scenarios`` in interleaved rounds. ``run`` receives the results and keeps them if interrupted.

    Every other round runs in reverse order, so that drift does not favour the first system. All systems keep running,
    because a paused system would lose its connections and hold an election. Each measurement waits until all systems
    have finished their background work.

    Raises:
        BenchmarkError: A system does not start, or a load generator does not respond.
    """
    wanted = {scenario.system for scenario in scenarios}
    running: dict[SystemName, System] = {}
    for system in systems(children):
        if system.name in wanted:
            reason = system.missing()
            if reason is not None:
                run.skipped[system.name] = reason
                log(f"skipped {system.name}: {reason}")
                continue
            log(f"starting {system.name}")
            system.start()
            running[system.name] = system
    available = [scenario for scenario in scenarios if scenario.system in running]
    # A load generator starts and writes its keys at its first use, which must not disturb a round.
    for scenario in {(scenario.system, scenario.way): scenario for scenario in available}.values():
        running[scenario.system].measure(scenario, _FIRST_USE_SECONDS)
    run.idle_percent = _idle_percent(list(running.values()))
    run.results = {scenario: [] for scenario in available}
    for number in range(rounds):
        for scenario in available if number % 2 == 0 else reversed(available):
            run.unsettled += not _wait_until_idle(list(running.values()))
            sample, disturbed = least_disturbed(partial(running[scenario.system].measure, scenario, seconds))
            run.disturbed += disturbed
            run.results[scenario].append(sample)
            speed = f"{sample.ops_per_second:,.0f} ops/s"
            log(f"round {number + 1}/{rounds}  {scenario.label}, {scenario.outstanding} in flight: {speed}")


def _wait_until_idle(running: Sequence[System]) -> bool:
    """Wait for compactions, repairs and log rewrites to end. Return False if a system is still busy after a minute."""

    def used_seconds() -> list[float]:
        return [exact_cpu_seconds(system.process_ids()) or 0.0 for system in running]

    def are_idle() -> bool:
        before = used_seconds()
        sleep(_SAMPLE_SECONDS)
        return all(
            now - then <= _IDLE_CORES * _SAMPLE_SECONDS for then, now in zip(before, used_seconds(), strict=True)
        )

    return poll(are_idle, seconds=_SETTLE_SECONDS, pause_seconds=0)


def _idle_percent(running: Sequence[System]) -> dict[SystemName, float]:
    _wait_until_idle(running)
    before = {system.name: cpu_seconds(*system.process_ids()) for system in running}
    sleep(_IDLE_SECONDS)
    return {
        system.name: round((cpu_seconds(*system.process_ids()) - before[system.name]) / _IDLE_SECONDS * 100, 1)
        for system in running
    }
