"""``python -m benchmarks.job_queue``: measure a job queue on three nodes, and compare it with one on MongoDB.

Eight worker processes drain a backlog of jobs that do nothing. In both stores, a job takes a claim with a lease and a
conditional delete, each of which is fsynced on two of three members. Neither store encrypts its traffic. MongoDB claims
with ``findOneAndUpdate`` on an index. The stores take turns, and a figure is the median of the rounds.
"""

import multiprocessing
import sys
from collections.abc import Callable, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor
from functools import cache, partial
from importlib import import_module
from itertools import batched
from pathlib import Path
from random import expovariate
from statistics import median, quantiles
from tempfile import TemporaryDirectory
from time import monotonic, process_time, sleep, time
from typing import Annotated, Any, NamedTuple

import typer

from benchmarks.harness.machine import exact_cpu_seconds
from benchmarks.harness.measurement import BenchmarkError
from benchmarks.harness.processes import Children, module, run
from benchmarks.systems.mongodb import start_replica_set
from benchmarks.ycsb.stores import MongoDb
from kvbus import Client, Queue, Transaction
from tests.live.local_cluster import LocalCluster

_WORKERS, _TENANTS, _LOAD_BATCH, _LEASE_SECONDS = 8, 50, 20, 30
_VALUE = {"to": "anna@example.com", "subject": "Your ticket has been escalated", "ticket": 4711}
_SETTINGS = '[keyspaces]\ndefault = { mode = "cp", placement = "tags" }\n'
_PATIENCE_SECONDS, _BACKOFF_SECONDS, _JOBS_PER_SECOND = 120.0, 10, 10


class Store(NamedTuple):
    """``fill`` adds jobs, and ``work`` finishes jobs until none is due and returns the time at which each has ended."""

    name: str
    process_ids: Sequence[int]
    fill: Callable[[int], None]
    work: Callable[[], list[float]]


class Drain(NamedTuple):
    """The sorted times at which the jobs have ended, and the CPU time of one job."""

    ended_at: list[float]
    worker_ms: float
    server_ms: float

    def rate(self, jobs: slice[int | None, int | None, None] = slice(None)) -> float:
        times = self.ended_at[jobs]
        return (len(times) - 1) / (times[-1] - times[0])


@cache
def _kvbus(addresses: tuple[str, ...]) -> tuple[Client, Queue[Any]]:
    client = Client(addresses, deadline_ms=30_000)
    return client, client.queue("job/", lease_ms=_LEASE_SECONDS * 1000)


def _fill_kvbus(addresses: tuple[str, ...], jobs: int) -> None:
    def add(t: Transaction, count: int, tenant: int) -> None:
        for _ in range(count):
            queue.within(t).put(_VALUE, tag=tenant)

    client, queue = _kvbus(addresses)
    queue.stats()
    for number, batch in enumerate(batched(range(jobs), _LOAD_BATCH, strict=False)):
        client.transact(partial(add, count=len(batch), tenant=number % _TENANTS))


def _work_kvbus(addresses: tuple[str, ...]) -> list[float]:
    ended_at: list[float] = []
    for job in iter(_kvbus(addresses)[1].claim, None):
        with job:
            pass
        ended_at.append(monotonic())
    return ended_at


@cache
def _mongodb(url: str) -> Any:
    return import_module("pymongo").MongoClient(url).benchmark.jobs


def _fill_mongodb(url: str, jobs: int) -> None:
    _mongodb(url).create_index("due")
    _mongodb(url).insert_many([{"due": time(), "attempts": 0, "value": _VALUE} for _ in range(jobs)])


def _work_mongodb(url: str) -> list[float]:
    jobs, ended_at = _mongodb(url), list[float]()
    while True:
        claim = {"$set": {"due": time() + _LEASE_SECONDS}, "$inc": {"attempts": 1}}
        job = jobs.find_one_and_update({"due": {"$lte": time()}}, claim, sort=[("due", 1)], return_document=True)
        if job is None:
            return ended_at
        jobs.delete_one({"_id": job["_id"], "attempts": job["attempts"]})
        ended_at.append(monotonic())


def _with_cpu_seconds[T](function: Callable[[], T]) -> tuple[T, float]:
    before = process_time()
    return function(), process_time() - before


def _drain(pool: Executor, store: Store, jobs: int) -> Drain:
    store.fill(jobs)
    before = exact_cpu_seconds(store.process_ids) or 0.0
    futures = [pool.submit(_with_cpu_seconds, store.work) for _ in range(_WORKERS)]
    results = [future.result() for future in futures]
    server_seconds = (exact_cpu_seconds(store.process_ids) or 0.0) - before
    ended_at = sorted(each for times, _ in results for each in times)
    if len(ended_at) != jobs:
        raise BenchmarkError(f"{store.name} has run {len(ended_at):,} jobs instead of {jobs:,}")
    return Drain(ended_at, 1000 * sum(seconds for _, seconds in results) / jobs, 1000 * server_seconds / jobs)


def _compare(pool: Executor, stores: Sequence[Store], jobs: int, rounds: int) -> None:
    for store in stores:
        # This starts the workers, and connects them.
        _drain(pool, store, jobs // 5)
    results = [[_drain(pool, store, jobs) for store in stores] for _ in range(rounds)]
    for store, drains in zip(stores, zip(*results, strict=True), strict=True):
        print(
            f"{store.name}: {median(each.rate() for each in drains):,.0f} jobs/s; CPU time of a job: "
            f"{median(each.worker_ms for each in drains):.2f} ms in the workers, and "
            f"{median(each.server_ms for each in drains):.2f} ms in the servers"
        )
    if len(stores) > 1:
        ratios = sorted(ours.rate() / theirs.rate() for ours, theirs in results)
        print(f"kvbus / MongoDB: {median(ratios):.2f} (from {ratios[0]:.2f} to {ratios[-1]:.2f})")


def _delays_ms(addresses: tuple[str, ...], jobs: int) -> list[float]:
    """Return the time from the start of each put to the start of its job. Processes share the monotonic clock."""
    queue, delays = _kvbus(addresses)[1], list[float]()
    while len(delays) < jobs and (job := queue.claim(wait_ms=int(_PATIENCE_SECONDS * 1000))) is not None:
        with job:
            delays.append(1000 * (monotonic() - job.value))
    return delays


def _measure_one_worker(pool: Executor, addresses: tuple[str, ...], seconds: int) -> None:
    queue, jobs = _kvbus(addresses)[1], seconds * _JOBS_PER_SECOND
    queue.claim(wait_ms=_BACKOFF_SECONDS * 1000)
    _, cpu_seconds = _with_cpu_seconds(partial(queue.claim, wait_ms=seconds * 1000))
    print(f"an idle worker: {1000 * cpu_seconds / seconds:.1f} ms of CPU time per second")
    worker = pool.submit(_delays_ms, addresses, jobs)
    for _ in range(jobs):
        sleep(expovariate(_JOBS_PER_SECOND))
        queue.put(monotonic())
    delays = worker.result()
    print(
        f"the delay of a job, with one worker and {_JOBS_PER_SECOND} jobs/s: {median(delays):.0f} ms at the median, "
        f"and {quantiles(delays, n=20)[-1]:.0f} ms at the 95th percentile"
    )


def main(
    jobs: Annotated[int, typer.Option(ge=1000, description="The long backlog. A round has a tenth of it.")] = 50_000,
    rounds: Annotated[int, typer.Option(ge=1)] = 3,
    seconds: Annotated[int, typer.Option(ge=1, description="The duration of the idle and the light load.")] = 20,
    mongodb: Annotated[bool, typer.Option("--mongodb", description="Compare the rate with MongoDB's.")] = False,
) -> None:
    """Print the rate of eight workers, its change over a long backlog, the cost of waiting and the delay of a job."""
    if mongodb and (remedy := MongoDb.missing()):
        raise BenchmarkError(f"To compare with MongoDB, {remedy}.")
    with (
        TemporaryDirectory(prefix="job-queue-") as folder,
        Children(Path(folder)) as children,
        ProcessPoolExecutor(_WORKERS, multiprocessing.get_context("forkserver")) as pool,
    ):
        cluster = LocalCluster(Path(folder, "kv"), lambda words: run(module("kvbus", *words), _PATIENCE_SECONDS))
        children.cleanup.callback(cluster.down)
        cluster.up(3, _SETTINGS, mode="cp")
        addresses, tenth = tuple(cluster.addresses), jobs // 10
        kvbus = Store("kvbus", cluster.pids, partial(_fill_kvbus, addresses), partial(_work_kvbus, addresses))
        with Children(Path(folder)) as members:
            stores = [kvbus]
            if mongodb:
                url, ids = start_replica_set(members)
                stores.append(Store("MongoDB", ids, partial(_fill_mongodb, url), partial(_work_mongodb, url)))
            _compare(pool, stores, tenth, rounds)
        drain = _drain(pool, kvbus, jobs)
        first, last = drain.rate(slice(tenth)), drain.rate(slice(-tenth, None))
        print(
            f"the first and last {tenth:,} of {jobs:,} jobs: {first:,.0f} and {last:,.0f} jobs/s ({last / first:.2f})"
        )
        _measure_one_worker(pool, addresses, seconds)


if __name__ == "__main__":
    try:
        typer.run(main)
    except BenchmarkError as error:
        sys.exit(str(error))
