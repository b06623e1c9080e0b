"""A random workload for the LSM engine, with plain dicts as the model of the state at each LSN.

The limits are as small as possible, so that a few dozen steps flush, compact through several levels and split tables at
guards. The workload decides when the worker's jobs run, and some never run.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from random import Random

from kvbus.errors import ReadOnly, WorkerDied
from kvbus.sim.disk import MemoryDisk
from kvbus_storage import EngineOptions, LsmEngine, open_lsm
from kvbus_storage.log.format import segment_number
from tests.workers import HandWorker

LOWEST, HIGHEST = b"", b"\xff" * 8
KEYS = [b"%c/%d" % (letter, number) for letter in b"abcd" for number in range(8)] + [b"a", b"c/1/long", b""]

TINY = EngineOptions(
    segment_bytes=4096,
    memory_bytes=1 << 20,
    block_bytes=64,
    table_bytes=1024,
    level0_runs=1,
    level1_bytes=2048,
    level_ratio=2,
    guard_bytes=1024,
)

TIERED = replace(TINY, level1_bytes=1024, large_record_bytes=16)
TIERED_KEYS = [*KEYS[:8], *(b"%s/%02d" % (prefix, number) for prefix in (b"big", b"fat") for number in range(40))]
"""Keys in two keyspaces that become tiered under the options ``TIERED``. A key's first four bytes are its keyspace."""

State = dict[bytes, bytes]


class Clock:
    """A clock that advances by 10 ms on each reading and can also be advanced manually."""

    def __init__(self) -> None:
        self.now_s = 100.0

    def __call__(self) -> float:
        self.now_s += 0.01
        return self.now_s


class LateWorker(HandWorker):
    """A manually driven worker that reports a job's result immediately, later, or as a worker crash."""

    def __init__(self) -> None:
        super().__init__()
        self.results: list[Callable[[], object]] = []
        self._tellers: list[Callable[[Exception], object]] = []

    def submit[Argument, Result](
        self, job: Callable[[Argument], Result], argument: Argument, done: Callable[[Result | Exception], object]
    ) -> None:
        def keep(outcome: Result | Exception) -> None:
            self.results.append(partial(done, outcome))
            self._tellers.append(done)

        super().submit(job, argument, keep)

    def work(self) -> bool:
        """Run the next job and report its result or the previous job's. Return whether there was a job."""
        return self.do() | self.tell()

    def do(self) -> bool:
        """Run the next job and hold back its result. Return whether there was a job."""
        return super().work()

    def tell(self) -> bool:
        """Report the oldest unreported result. Return whether there was one."""
        if not self.results:
            return False
        self._tellers.pop(0)
        self.results.pop(0)()
        return True

    def die(self) -> bool:
        """Report a worker crash for the oldest job, regardless of its output. Return whether there was a job."""
        return self.fail(WorkerDied("the worker died in the middle of a job"))

    def fail(self, error: Exception) -> bool:
        """Report the oldest job as failed, regardless of its output. Return whether there was a job."""
        if not self.results and not self.do():
            return False
        self.results.pop(0)
        self._tellers.pop(0)(error)
        return True


def opened(disk: MemoryDisk, options: EngineOptions = TINY, clock: Clock | None = None) -> tuple[LsmEngine, LateWorker]:
    """Open an engine on ``disk``."""
    worker = LateWorker()
    return open_lsm(disk, options, worker, clock=clock or Clock()), worker


def state_of(engine: LsmEngine) -> State:
    """Return the result of a full scan."""
    return dict(engine.scan(LOWEST, HIGHEST))


def settle(engine: LsmEngine, worker: HandWorker) -> None:
    """Run flushes and compactions until none is due."""
    for _ in range(2000):
        if not worker.work() and not engine.flush_due() and not engine.compact_due():
            return
    raise AssertionError("flushes and compactions go on and on")


def used_bytes(disk: MemoryDisk) -> int:
    """Return the total size of all files."""
    return sum(len(file.data) for file in disk.files.values())


def check_tidy(disk: MemoryDisk, engine: LsmEngine) -> None:
    """Check that the disk holds no file that start-up should have removed."""
    stats = engine.stats()
    names = [name for name in disk.list() if not name.endswith(".tmp") and name not in blank_segments(disk)]
    kinds = [name.partition("-")[0] for name in names]
    found = {kind: kinds.count(kind) for kind in kinds}
    assert found.pop("manifest") == 1
    assert found.pop("log", 0) == stats["log_segments"]
    assert found.pop("table", 0) == stats["tables"]
    assert not found


def blank_segments(disk: MemoryDisk) -> list[str]:
    """Return the blank segments. Only the newest segment may be blank."""
    names = [name for name in disk.list() if segment_number(name) is not None]
    blank = [name for name in names if not bytes(disk.files[name].data).strip(b"\0")]
    assert blank in ([], names[-1:])
    return blank


class Workload:
    """An engine under a random workload. ``states[lsn]`` is the expected state when that batch is the newest."""

    def __init__(self, seed: int, options: EngineOptions = TINY, keys: list[bytes] = KEYS) -> None:
        self.random = Random(seed)
        self.keys = keys
        self.options = options
        self.disk = MemoryDisk()
        self.states: list[State] = [{}]
        # The newest batch that a commit acknowledged.
        self.acknowledged = 0
        self.refused = 0
        self.drops = True
        self.engine, self.worker = opened(self.disk, options)

    def state(self) -> State:
        """Return the state that the engine must have now."""
        return self.states[self.engine.applied_lsn]

    def put(self) -> None:
        """Apply a batch that may contain a key twice."""
        random = self.random
        keys = [random.choice(self.keys) for _ in range(random.randint(1, 4))]
        records = [random.randbytes(random.choice((0, 1, 30, 30, 600))) for _ in keys]
        self._write({**self.states[-1], **dict(zip(keys, records, strict=True))}, lambda: self._apply(keys, records))

    def purge(self) -> None:
        """Remove some keys, present or not."""
        keys = self.random.sample(self.keys, self.random.randint(1, 3))
        state = {key: record for key, record in self.states[-1].items() if key not in keys}
        self._write(state, lambda: self.engine.purge(keys))

    def drop(self) -> None:
        """Drop a range of keys, which commits."""
        start, end = sorted(self.random.sample(self.keys, 2))
        state = {key: record for key, record in self.states[-1].items() if not start <= key < end}
        self._write(state, lambda: self.engine.drop_range(start, end))
        self._acknowledge()

    def commit(self) -> None:
        self._try(self.engine.commit)
        self._acknowledge()

    def flush(self) -> None:
        """Request a flush of all memtables."""
        self._try(self.engine.flush)
        self._acknowledge()

    def tend(self) -> None:
        """Run the periodic maintenance that a node would run."""
        self._try(self.engine.flush_due)
        self._acknowledge()
        self.engine.compact_due()

    def step(self, *, maintains: bool = True) -> None:
        """Perform one random action, usually a write."""
        acts: list[Callable[[], object]] = [self.commit] * 4
        acts += [self.put] * 8 + [self.purge] * 2 + [self.drop] * self.drops
        if maintains:
            acts += [self.flush] * 2 + [self.tend] * 3 + [self.engine.compact]
            acts += [self.worker.work] * 8 + [self.worker.do]
        self.random.choice(acts)()
        self.engine.check_invariants()

    def restart(self, disk: MemoryDisk) -> None:
        """Continue from ``disk``, which must hold a valid post-crash state of this workload."""
        acts, disk.on_step = disk.on_step, lambda: None
        engine, _ = opened(disk.kill(), self.options)
        assert self.acknowledged <= engine.applied_lsn < len(self.states)
        del self.states[engine.applied_lsn + 1 :]
        disk.on_step = acts
        self.disk = disk
        self.engine, self.worker = opened(disk, self.options)
        self.acknowledged = self.engine.applied_lsn
        assert state_of(self.engine) == self.states[-1]

    def _apply(self, keys: list[bytes], records: list[bytes]) -> None:
        previous = self.engine.multi_get(keys) if self.random.random() < 0.5 else None
        self.engine.apply(keys, records, previous=previous)

    def _write(self, state: State, write: Callable[[], object]) -> None:
        # A crash in the middle of the call may already expose the new state.
        self.states.append(state)
        self._try(write)

    def _try(self, act: Callable[[], object]) -> None:
        try:
            act()
        except ReadOnly:
            self.refused += 1
            assert self.engine.stats()["read_only"]
        del self.states[self.engine.applied_lsn + 1 :]

    def _acknowledge(self) -> None:
        self.acknowledged = self.engine.durable_lsn if self.options.sync == "batch" else self.acknowledged


class Witness:
    """Recovers crash images of a workload and checks all recovery guarantees."""

    def __init__(self, workload: Workload) -> None:
        self._workload = workload
        self.images = 0

    def check(self, image: MemoryDisk) -> int:
        """Check ``image`` and return its newest LSN. The check may modify the image."""
        self.images += 1
        workload = self._workload
        engine, worker = opened(image, workload.options)
        lsn = engine.applied_lsn
        assert workload.acknowledged <= lsn < len(workload.states)
        state = workload.states[lsn]
        assert state_of(engine) == state
        engine.check_invariants()
        check_tidy(image, engine)
        self._go_on(image, engine, worker, state)
        return lsn

    def _go_on(self, image: MemoryDisk, engine: LsmEngine, worker: LateWorker, state: State) -> None:
        """Check that a second start recovers the same state, and that the first engine keeps working."""
        again, _ = opened(image.kill(), self._workload.options)
        assert again.applied_lsn == engine.applied_lsn
        assert state_of(again) == state
        expected = {**state, b"b/3": b"new", b"c/9": b"newer"}
        expected.pop(b"a/1", None)
        engine.apply([b"b/3", b"c/9"], [b"new", b"newer"])
        engine.purge([b"a/1"])
        assert engine.commit() == engine.applied_lsn
        engine.flush()
        settle(engine, worker)
        engine.compact()
        settle(engine, worker)
        assert state_of(engine) == expected
        keys = [b"c/9", b"a/1", b"b/3", b"d/2"]
        assert engine.multi_get(keys) == [expected.get(key) for key in keys]
        engine.close()
        assert state_of(opened(image, self._workload.options)[0]) == expected


class ManualClock:
    """A manually advanced clock."""

    def __init__(self) -> None:
        self.now_s = 100.0

    def __call__(self) -> float:
        return self.now_s
