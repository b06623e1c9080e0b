"""The benchmark of one engine and its worker with far more data than memory.

The benchmark loads 22-byte keys with incompressible 100-byte values. It then reads present and absent keys, reads with
a Zipf distribution before and after a full scan, and reopens the engine. It samples the anonymous memory (RssAnon) of
this process and the worker until the reads are done.
"""

import os
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from random import Random
from struct import Struct
from tempfile import TemporaryFile
from time import monotonic, sleep

import mmh3

from benchmarks.big_data.bounds import BEYOND_BUDGET_MIB, Bounds, PeakMemory
from benchmarks.storage.engine import EngineStore
from benchmarks.storage.workload import BATCH_KEYS, Values, Workload
from kvbus.core.columns import pack_full_column
from kvbus.store.sorted_load import Loader, SortedLoad, unpack_page

_NUMBER = Struct("<Q")
_PREFIX = Struct(">IH")
_SPACE, _PARTITIONS = 0x6B76_6275, 64
_MIB = 1 << 20
_ZIPF = 0.99
_FALSE_POSITIVE_THEORY = 0.0082
_RESTART_SECONDS = 5.0
_PROGRESS_KEYS = 1_000_000
_PAGE_KEYS, _POLL_SECONDS = 512, 0.002


def key_of(number: int) -> bytes:
    """Return the engine key for a number: the space, the partition and 16 pseudo-random bytes."""
    digest = mmh3.mmh3_x64_128_digest(_NUMBER.pack(number))
    return _PREFIX.pack(_SPACE, digest[0] % _PARTITIONS) + digest


class Zipf:
    """A generator of Zipf-distributed numbers below ``count``.

    Source: Gray et al., "Quickly generating billion-record databases".
    """

    def __init__(self, count: int, rng: Random) -> None:
        self._count, self._rng = count, rng
        self._zeta = sum(1 / rank**_ZIPF for rank in range(1, count + 1))
        zeta_two = 1 + 0.5**_ZIPF
        self._alpha = 1 / (1 - _ZIPF)
        self._eta = (1 - (2 / count) ** (1 - _ZIPF)) / (1 - zeta_two / self._zeta)

    def draw(self, count: int) -> Iterator[int]:
        """Yield ``count`` numbers. Ranks are hashed, so the frequent numbers are spread over the whole range."""
        for _ in range(count):
            uniform = self._rng.random()
            weight = uniform * self._zeta
            if weight < 1:
                rank = 0
            elif weight < 1 + 0.5**_ZIPF:
                rank = 1
            else:
                rank = int(self._count * (self._eta * uniform - self._eta + 1) ** self._alpha)
            yield mmh3.hash64(_NUMBER.pack(rank), signed=False)[0] % self._count


def run(folder: Path, keys: int, gets: int, budget_bytes: int, *, as_transfer: bool) -> Bounds:
    """Print the measurements and check their bounds. ``as_transfer`` stores the keys as a rebuild does."""
    bounds = Bounds()
    workload = Workload(value_bytes=100, keys=keys, gets=gets, synced=False, quiet_seconds=1.0)
    folder.mkdir()
    store = EngineStore(folder, workload, memory_bytes=budget_bytes)
    memory = PeakMemory(lambda: [os.getpid()])
    print(f"{keys:,} keys, {workload.user_bytes / 1e9:.2f} GB, memory budget {budget_bytes // _MIB} MiB")
    started_at = monotonic()
    if as_transfer:
        _load_sorted(store, workload, folder.parent)
    else:
        _put_randomly(store, workload)
    _settle(store, workload, monotonic() - started_at)
    _read(store, keys, gets, bounds)
    _read_by_zipf(store, keys, gets, bounds)
    bounds.check("memory with the worker, MiB", memory.stop(), budget_bytes / _MIB + BEYOND_BUDGET_MIB)
    store.close()
    started_at = monotonic()
    reopened = EngineStore(folder, workload, memory_bytes=budget_bytes)
    assert reopened.get(key_of(1)) is not None
    bounds.check("time from restart to the first get, s", monotonic() - started_at, _RESTART_SECONDS)
    reopened.close()
    return bounds


def _put_randomly(store: EngineStore, workload: Workload) -> None:
    values = Values(workload.value_bytes)
    started_at, longest = monotonic(), 0.0
    for first in range(0, workload.keys, BATCH_KEYS):
        count = min(BATCH_KEYS, workload.keys - first)
        batch = [key_of(number) for number in range(first, first + count)]
        at = monotonic()
        store.put(batch, values.batch(first, count))
        longest = max(longest, monotonic() - at)
        if first // _PROGRESS_KEYS != (first + count) // _PROGRESS_KEYS:
            print(f"  {first + count:,} keys after {monotonic() - started_at:.0f} s", flush=True)
    print(f"longest put {longest * 1000:.0f} ms")


def _load_sorted(store: EngineStore, workload: Workload, scratch: Path) -> None:
    values = Values(workload.value_bytes)
    prefixes = [_PREFIX.pack(_SPACE, partition) for partition in range(_PARTITIONS)]
    for keys in _sorted_groups(workload.keys, scratch):
        loader = Loader(store.engine)
        load = SortedLoad(loader, is_open=lambda: True, prefixes=lambda: prefixes, on_loaded=lambda _: None)
        at = 0
        while not load.is_done:
            if load.leftovers:
                store.put(*unpack_page(load.leftovers.popleft()))
            elif at < len(keys) and not load.is_full:
                page, at = keys[at : at + _PAGE_KEYS], at + _PAGE_KEYS
                load.add(
                    [pack_full_column(page) + pack_full_column(values.batch(at, len(page)))], is_last=at >= len(keys)
                )
            else:
                sleep(_POLL_SECONDS)
                store.run_maintenance()
                load.poll()


def _sorted_groups(count: int, scratch: Path) -> Iterator[list[bytes]]:
    """Yield the keys in sorted groups that do not overlap. The groups wait in files, to keep the memory usage low."""
    with ExitStack() as stack:
        files = [stack.enter_context(TemporaryFile(dir=scratch)) for _ in range(256)]
        for key in map(key_of, range(count)):
            files[key[_PREFIX.size]].write(key)
        for file in files:
            file.seek(0)
            if keys := sorted(iter(partial(file.read, len(key_of(0))), b"")):
                yield keys


def _settle(store: EngineStore, workload: Workload, loaded: float) -> None:
    started_at = monotonic()
    # The backlog of compactions grows with the amount of data.
    store.settle(extra_seconds=loaded)
    stats = store.engine.stats()
    written = (store.own_written_bytes() or 0) + stats["loaded_bytes"]
    sizes = ", ".join(f"L{level} {stats[f'level{level}_bytes'] // _MIB}" for level in range(5))
    print(
        f"loaded {workload.keys / loaded:,.0f} keys/s, settled after "
        f"{monotonic() - started_at:.0f} s; MiB: {sizes}; tables {stats['tables']}, "
        f"write amplification {written / workload.user_bytes:.2f}",
        flush=True,
    )


def _read(store: EngineStore, keys: int, gets: int, bounds: Bounds) -> None:
    rng = Random(1)
    started_at = monotonic()
    for _ in range(gets):
        assert store.get(key_of(rng.randrange(keys))) is not None
    print(f"random gets of present keys: {gets / (monotonic() - started_at):,.0f}/s")
    before = store.engine.stats()
    started_at = monotonic()
    for number in range(keys, keys + gets):
        assert store.get(key_of(number)) is None
    print(f"gets of absent keys: {gets / (monotonic() - started_at):,.0f}/s")
    after = store.engine.stats()
    probes, false_positives = (after[name] - before[name] for name in ("bloom_probes", "bloom_false_positives"))
    bounds.check("Bloom filter false positive rate", false_positives / probes, 1.5 * _FALSE_POSITIVE_THEORY)


def _read_by_zipf(store: EngineStore, keys: int, gets: int, bounds: Bounds) -> None:
    zipf = Zipf(keys, Random(2))
    _hit_ratio(store, zipf, gets)
    before = _hit_ratio(store, zipf, gets)
    started_at = monotonic()
    scanned = store.scan()
    print(f"full scan: {scanned / (monotonic() - started_at):,.0f} keys/s")
    assert scanned == keys
    after = _hit_ratio(store, zipf, gets // 4)
    print(f"Zipf {_ZIPF}: share of gets without a disk read {before:.3f}, right after the scan {after:.3f}")
    bounds.check("hit ratio after / before a full scan", after / before, 0.95, at_least=True)


def _hit_ratio(store: EngineStore, zipf: Zipf, gets: int) -> float:
    before = store.engine.stats()
    for number in zipf.draw(gets):
        store.get(key_of(number))
    after = store.engine.stats()
    return 1 - (after["cache_misses"] - before["cache_misses"]) / gets
