"""The rows, the callers and the totals of the YCSB benchmark."""

import asyncio
import time
from contextlib import asynccontextmanager, contextmanager

import pytest
import typer

from benchmarks.harness.measurement import BenchmarkError
from benchmarks.ycsb import workload
from benchmarks.ycsb.__main__ import chosen_rows
from benchmarks.ycsb.callers import Callers, connect
from benchmarks.ycsb.workload import Calls, Keys, Round, Tally, Workload


class PoolReporter:
    """A target whose calls fail with the size of their client's pool, which carries it out of a worker process."""

    name = "reporter"

    @contextmanager
    def connect(self, callers):
        def call(*arguments):
            time.sleep(0.01)
            raise LookupError(callers)

        yield Calls(call, call, call)

    @asynccontextmanager
    async def connect_async(self, callers):
        async def call(*arguments):
            await asyncio.sleep(0.01)
            raise LookupError(callers)

        yield Calls(call, call, call)


class Unreachable:
    name = "unreachable"

    def connect(self, callers):
        raise SystemExit("cannot connect")


def test_rows_are_a_product_or_a_list():
    assert len(chosen_rows([], [], [])) == len(Workload) * len(Callers)
    assert chosen_rows([Workload.A, Workload.B], [Callers.ONE], []) == [("a", "one"), ("b", "one")]
    assert chosen_rows([], [], ["B:workers", "a:one"]) == [("b", "workers"), ("a", "one")]


def test_bad_row_names_the_fix():
    with pytest.raises(typer.BadParameter, match="there is no row 'b'; choose from a:one, a:workers"):
        chosen_rows([], [], ["b"])
    with pytest.raises(typer.BadParameter, match="cannot be combined"):
        chosen_rows([Workload.A], [], ["b:one"])


@pytest.mark.parametrize(
    ("callers", "count", "pool"),
    [
        (Callers.ONE, 1, 1),
        (Callers.THREADS, 16, 16),
        (Callers.TASKS, 64, 64),
        pytest.param(Callers.WORKERS, 8, 1, marks=pytest.mark.slow),
    ],
)
def test_each_client_has_a_pool_for_all_its_callers(callers, count, pool):
    with connect(callers, [PoolReporter()], Keys(10)) as run:
        tallies = run("reporter", Round(Workload.A, 0.01))
    assert len(tallies) == count
    assert {error for tally in tallies for error in tally.errors} == {f"LookupError({pool})"}


@pytest.mark.slow
def test_worker_that_cannot_connect_ends_the_run():
    with pytest.raises(BenchmarkError, match="a worker process has exited"):
        connect(Callers.WORKERS, [Unreachable()], Keys(10)).__enter__()


def test_sample_covers_all_callers_until_the_last_reply(monkeypatch):
    monkeypatch.setattr(workload, "monotonic", lambda: -workload.WARMUP_SECONDS)
    fast, slow = Tally([1.0] * 98, [], last_reply_at=0.9), Tally([500.0] * 2, ["Timeout()"], last_reply_at=2.0)
    sample = Round(Workload.B, 1.0).sample([fast, slow])
    assert (sample.ops_per_second, sample.p99_us, sample.errors, sample.last_error) == (50, 500, 1, "Timeout()")
