"""The four ways in which an application calls a store. Each caller has one call in flight."""

import asyncio
import multiprocessing
import signal
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, AsyncExitStack, ExitStack, contextmanager, suppress
from enum import StrEnum
from multiprocessing.connection import Connection

from benchmarks.harness.measurement import BenchmarkError
from benchmarks.ycsb.workload import Keys, Round, Tally, Target

_WORKERS, _THREADS, _TASKS = 8, 16, 64

Run = Callable[[str, Round], list[Tally]]
"""A function that runs a round on the target with the given name, and returns the results of all callers."""


class Callers(StrEnum):
    """One blocking caller, eight worker processes, 16 threads or 64 asyncio tasks. Each process has one client."""

    ONE = "one"
    WORKERS = "workers"
    THREADS = "threads"
    TASKS = "tasks"


def connect(callers: Callers, targets: Sequence[Target], keys: Keys) -> AbstractContextManager[Run]:
    """Connect the callers to all targets. They keep their clients for all rounds."""
    match callers:
        case Callers.ONE:
            return _threads(1, targets, keys)
        case Callers.WORKERS:
            return _workers(targets, keys)
        case Callers.THREADS:
            return _threads(_THREADS, targets, keys)
        case Callers.TASKS:
            return _tasks(targets, keys)


@contextmanager
def _threads(count: int, targets: Sequence[Target], keys: Keys) -> Generator[Run]:
    with ExitStack() as stack:
        calls = {target.name: stack.enter_context(target.connect(count)) for target in targets}
        pool = stack.enter_context(ThreadPoolExecutor(count))
        yield lambda name, current: list(pool.map(current.run, [calls[name]] * count, [keys] * count))


@contextmanager
def _tasks(targets: Sequence[Target], keys: Keys) -> Generator[Run]:
    async def run(name: str, current: Round) -> list[Tally]:
        return await asyncio.gather(*(current.run_async(calls[name], keys) for _ in range(_TASKS)))

    with asyncio.Runner() as runner:
        stack = AsyncExitStack()
        try:
            calls = {each.name: runner.run(stack.enter_async_context(each.connect_async(_TASKS))) for each in targets}
            yield lambda name, current: runner.run(run(name, current))
        finally:
            runner.run(stack.aclose())


@contextmanager
def _workers(targets: Sequence[Target], keys: Keys) -> Generator[Run]:
    def run(name: str, current: Round) -> list[Tally]:
        for pipe in pipes:
            pipe.send((name, current))
        return [pipe.recv() for pipe in pipes]

    # This process has threads, so it must not fork. The fork server imports the clients once for all workers.
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__, "benchmarks.ycsb.stores", "pymongo", "redis"])
    pipes: list[Connection] = []
    with ExitStack() as stack:
        for _ in range(_WORKERS):
            ours, theirs = context.Pipe()
            with theirs:
                (process := context.Process(target=_work, args=(theirs, targets, keys))).start()
            stack.callback(process.join)
            stack.callback(process.terminate)
            pipes.append(stack.enter_context(ours))
        try:
            for pipe in pipes:
                pipe.recv()
            yield run
        except EOFError, ConnectionError:
            raise BenchmarkError("a worker process has exited; its error, if any, is printed above") from None


def _work(pipe: Connection, targets: Sequence[Target], keys: Keys) -> None:
    """Report that all clients are connected, and then run the rounds that arrive on ``pipe``."""
    # After Ctrl-C, the main process stops its workers.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    with ExitStack() as stack:
        calls = {target.name: stack.enter_context(target.connect(1)) for target in targets}
        with suppress(EOFError, ConnectionError):
            pipe.send(None)
            while True:
                name, current = pipe.recv()
                pipe.send(current.run(calls[name], keys))
