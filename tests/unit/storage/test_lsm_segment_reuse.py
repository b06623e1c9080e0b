"""Recycling of flushed log segments: a spare segment is zeroed before reuse, and the log works without one."""

import os
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from errno import EMFILE, ENOSPC, ENOTSUP, EPERM
from pathlib import Path
from random import Random

import pytest

from kvbus.errors import ReadOnly, WorkerDied
from kvbus.ports.disk import BLANK_NAME
from kvbus.runtime.disk.os_disk import OsDisk
from kvbus.sim.disk import MemoryDisk
from kvbus_storage import EngineOptions, LsmEngine, open_lsm
from tests.unit.storage.lsm_workload import Clock, LateWorker, check_tidy, opened, settle, state_of, used_bytes

OPTIONS = EngineOptions(memory_bytes=1 << 20, compression="none")
SPARE = "log-00000003"


def flushed(options: EngineOptions = OPTIONS) -> tuple[MemoryDisk, LsmEngine, LateWorker]:
    """Return an engine that has flushed its first segment and is writing the second."""
    disk = MemoryDisk()
    engine, worker = opened(disk, options)
    put(engine, b"a")
    engine.flush()
    worker.drain()
    return disk, engine, worker


def put(engine: LsmEngine, key: bytes) -> None:
    engine.apply([key], [key * 50])
    engine.commit()


def put_in_small_commits(engine: LsmEngine, size_bytes: int) -> None:
    """Overwrite one key, so that the segment grows and the memtable does not."""
    for _ in range(300):
        engine.apply([b"a"], [b"a" * (size_bytes // 300)])
        engine.commit()


def test_segment_of_large_commits_is_neither_filled_with_zeros_nor_reused(tmp_path: Path) -> None:
    worker = LateWorker()
    with closing(OsDisk(tmp_path)) as disk:
        engine = open_lsm(disk, replace(OPTIONS, memory_bytes=64 << 20), worker)
        for _ in range(10):
            engine.apply([b"a"], [bytes(100_000)])
            engine.commit()
        assert (tmp_path / "log-00000001").stat().st_size == engine.stats()["log_bytes"]
        engine.flush()
        worker.drain()
        assert SPARE not in disk.list()
        engine.close()


def test_flushed_segment_is_zeroed_and_reused_as_the_next_one() -> None:
    disk, engine, worker = flushed()
    spare = disk.files[SPARE]
    assert not bytes(spare.data).strip(b"\0")
    put(engine, b"b")
    syncs = disk.syncs
    engine.flush()
    assert disk.files[SPARE] is spare
    # The previous segment was synced by its commit, and the new name was synced earlier.
    assert disk.syncs == syncs + 1
    worker.drain()
    assert "log-00000004" in disk.files
    assert state_of(engine) == {b"a": b"a" * 50, b"b": b"b" * 50}
    check_tidy(disk, engine)


def test_crash_at_any_step_keeps_all_data_and_leaves_no_spare_file() -> None:
    """The segment's old records must not reappear, even if some of them survive the power cut."""
    disk = MemoryDisk()
    engine, worker = opened(disk, OPTIONS)
    random, images = Random(7), 0
    acknowledged: dict[bytes, bytes] = {}
    pending: dict[bytes, bytes] = {}

    def crash() -> None:
        nonlocal images
        image = disk.crash(random)
        found = opened(image, OPTIONS)[0]
        assert acknowledged.items() <= state_of(found).items() <= (acknowledged | pending).items()
        check_tidy(image, found)
        images += 1

    disk.on_step = crash
    for number in range(40):
        pending = {b"%d" % number: b"%d" % number * 400}
        engine.apply(list(pending), list(pending.values()))
        engine.commit()
        acknowledged |= pending
        if number % 2:
            engine.flush()
            worker.drain()
    assert images > 300


def test_worker_death_leaves_no_spare_and_the_log_continues(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = MemoryDisk()
    engine, worker = opened(disk, OPTIONS)

    def die(path: str, target: str, *, size_bytes: int) -> None:
        disk.read(path)
        disk.files["blank.tmp"] = disk.files.pop(path)
        raise WorkerDied(f"in the middle of {path}, before it was {target}")

    with monkeypatch.context() as patched:
        patched.setattr(disk, "blank", die)
        put(engine, b"a")
        engine.flush()
        settle(engine, worker)
    for key in (b"b", b"c"):
        put(engine, key)
        engine.flush()
        settle(engine, worker)
    assert list(state_of(engine)) == [b"a", b"b", b"c"]
    check_tidy(disk, engine)


def test_interrupted_recycling_does_not_zero_the_active_segment() -> None:
    """The worker dies while the file has both names, and the log starts using the new name before the retry."""
    disk = MemoryDisk()
    engine, worker = opened(disk, OPTIONS)
    dies = True

    def die() -> None:
        nonlocal dies
        if dies and SPARE in disk.files:
            dies = False
            raise WorkerDied("between two names")

    put(engine, b"a")
    engine.flush()
    worker.work()
    disk.on_step = die
    worker.do()
    assert not dies
    disk.on_step = lambda: None
    for key in (b"b", b"c", b"d"):
        put(engine, key)
        engine.flush()
    settle(engine, worker)
    put(engine, b"e")
    assert list(state_of(opened(disk.kill(), OPTIONS)[0])) == [b"a", b"b", b"c", b"d", b"e"]
    check_tidy(disk, engine)


def test_log_does_not_wait_for_the_spare() -> None:
    disk = MemoryDisk()
    engine, worker = opened(disk, OPTIONS)
    put(engine, b"a")
    engine.flush()
    worker.work()
    put(engine, b"b")
    # The third segment starts before the worker has zeroed the first one for reuse.
    engine.flush()
    segment = disk.files[SPARE]
    put(engine, b"c")
    settle(engine, worker)
    assert disk.files[SPARE] is segment
    assert list(state_of(opened(disk.kill(), OPTIONS)[0])) == [b"a", b"b", b"c"]
    check_tidy(disk, engine)


def test_start_and_close_remove_the_spare() -> None:
    disk, engine, _ = flushed()
    image = disk.kill()
    assert SPARE in image.files
    again, _ = opened(image, OPTIONS)
    assert SPARE not in image.files
    assert state_of(again) == {b"a": b"a" * 50}
    engine.close()
    assert SPARE not in disk.files


def test_spare_is_removed_to_free_space_on_a_full_disk() -> None:
    clock, disk = Clock(), MemoryDisk()
    engine, worker = opened(disk, OPTIONS, clock)
    put_in_small_commits(engine, 3_000_000)
    engine.flush()
    worker.drain()
    assert SPARE in disk.files
    disk.capacity_bytes = used_bytes(disk)
    engine.apply([b"b"], [b"b" * 100])
    with pytest.raises(ReadOnly):
        engine.commit()
    assert SPARE not in disk.files
    clock.now_s += 2
    engine.commit()
    put(engine, b"b")
    assert list(state_of(engine)) == [b"a", b"b"]


def test_log_without_fsync_on_commit_needs_no_spare() -> None:
    disk, engine, worker = flushed(replace(OPTIONS, sync="none"))
    settle(engine, worker)
    assert SPARE not in disk.files


def test_stale_records_after_new_ones_are_not_part_of_the_log() -> None:
    """Simulate that no zeros reached the disk. Each record's checksum covers its segment number."""
    disk = MemoryDisk()
    engine, worker = opened(disk, OPTIONS)
    for key in (b"a", b"b", b"c", b"d"):
        put(engine, key)
    old = bytes(disk.files["log-00000001"].data)
    engine.flush()
    worker.drain()
    put(engine, b"e")
    engine.flush()
    put(engine, b"f")
    segment = disk.files[SPARE]
    segment.data += old[len(segment.data) :]
    assert len(segment.data) == len(old)
    assert list(state_of(opened(disk.kill(), OPTIONS)[0])) == [b"a", b"b", b"c", b"d", b"e", b"f"]


def test_two_interruptions_do_not_zero_the_active_segment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This needs a real file system, where a rename between two hard links to one file does nothing."""
    disk, worker = OsDisk(tmp_path), LateWorker()
    engine = open_lsm(disk, OPTIONS, worker)
    put(engine, b"a")
    engine.flush()
    worker.work()
    dies_over(monkeypatch, Path, "unlink", BLANK_NAME, worker.do)
    for key in (b"b", b"c"):
        put(engine, key)
        engine.flush()
    worker.tell()
    engine.flush_due()
    worker.work()
    worker.work()
    dies_over(monkeypatch, OsDisk, "remove", SPARE, worker.do)
    put(engine, b"d")
    engine.flush()
    put(engine, b"e")
    worker.tell()
    engine.compact_due()
    settle(engine, worker)
    disk.close()
    again = open_lsm(OsDisk(tmp_path), OPTIONS, LateWorker())
    assert list(state_of(again)) == [b"a", b"b", b"c", b"d", b"e"]


def dies_over(monkeypatch: pytest.MonkeyPatch, owner: type, method: str, name: str, act: Callable[[], object]) -> None:
    """Run the action, and kill the worker when it calls the given method for the file ``name``."""
    original = getattr(owner, method)

    def dying(self: object, *arguments: object, **options: object) -> object:
        if name in (getattr(self, "name", ""), *arguments):
            raise WorkerDied(f"over {name}")
        return original(self, *arguments, **options)

    with monkeypatch.context() as patched:
        patched.setattr(owner, method, dying)
        act()


@pytest.mark.parametrize("number", [EPERM, ENOTSUP, ENOSPC, EMFILE])
def test_engine_works_without_hard_link_support(number: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise OSError(number, "no")

    monkeypatch.setattr(os, "link", refuse)
    disk, worker = OsDisk(tmp_path), LateWorker()
    engine = open_lsm(disk, OPTIONS, worker)
    for key in (b"a", b"b", b"c"):
        put(engine, key)
        engine.flush()
        settle(engine, worker)
    assert list(state_of(engine)) == [b"a", b"b", b"c"]
    assert [name for name in disk.list() if name.startswith(("log", "blank"))] == ["log-00000004"]
    disk.close()


def test_disk_failure_during_recycling_stops_the_engine(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = MemoryDisk()
    engine, worker = opened(disk, OPTIONS)
    put(engine, b"a")
    engine.flush()
    worker.work()
    disk.fail_write = True
    with pytest.raises(OSError, match="Input/output error"):
        worker.work()


@pytest.mark.parametrize("moment", ["before", "at its end"])
def test_disk_full_during_recycling_frees_the_spares_space(moment: str) -> None:
    disk = MemoryDisk()
    engine, worker = opened(disk, OPTIONS)
    put_in_small_commits(engine, 3_000_000)
    engine.flush()
    worker.work()
    if moment == "at its end":
        worker.do()
    disk.capacity_bytes = used_bytes(disk)
    engine.apply([b"b"], [b"b" * 100])
    with pytest.raises(ReadOnly):
        engine.commit()
    worker.drain()
    assert used_bytes(disk) < disk.capacity_bytes - 2_900_000


def test_start_removes_an_unfinished_spare() -> None:
    disk = MemoryDisk()
    disk.create(BLANK_NAME).append(bytes(1000))
    opened(disk, OPTIONS)
    assert BLANK_NAME not in disk.files


def test_one_large_commit_does_not_make_all_segments_large() -> None:
    disk = MemoryDisk()
    engine, worker = opened(disk, OPTIONS)
    put_in_small_commits(engine, 3_000_000)
    engine.flush()
    worker.drain()
    for key in (b"b", b"c", b"d"):
        put(engine, key)
        engine.flush()
        worker.drain()
    assert used_bytes(disk) < 3_020_000


def test_nonblank_file_is_not_reused_as_a_segment() -> None:
    disk = MemoryDisk()
    engine, _ = opened(disk, OPTIONS)
    disk.create("log-00000001").append(b"what is this")
    engine.apply([b"a"], [b"a"])
    with pytest.raises(FileExistsError, match="is not blank"):
        engine.commit()
    assert bytes(disk.files["log-00000001"].data) == b"what is this"


@pytest.mark.parametrize("is_low_impact", [False, True])
def test_link_from_an_interrupted_attempt_is_made_durable_before_use(is_low_impact: bool) -> None:
    disk = MemoryDisk()
    engine, worker = opened(disk, OPTIONS)

    def die() -> None:
        if SPARE in disk.files:
            raise WorkerDied("before the folder was synced")

    put(engine, b"a")
    engine.flush()
    worker.work()
    disk.on_step = die
    worker.do()
    disk.on_step = lambda: None
    worker.tell()
    engine._maintenance.throttle.is_low_impact = is_low_impact
    engine.compact_due()
    worker.work()
    put(engine, b"b")
    engine.flush()
    put(engine, b"c")
    for seed in range(20):
        assert list(state_of(opened(disk.crash(Random(seed)), OPTIONS)[0])) == [b"a", b"b", b"c"]


def test_segments_of_similar_size_do_not_grow_their_files(tmp_path: Path) -> None:
    """The zeros beyond a segment's tail are recycled too, so the next segment may be slightly larger."""
    worker = LateWorker()
    with closing(OsDisk(tmp_path)) as disk:
        engine = open_lsm(disk, replace(OPTIONS, memory_bytes=64 << 20), worker)
        grown: list[int] = []
        for number in range(5):
            path = tmp_path / f"log-{number + 1:08d}"
            before = path.stat().st_size if number else 0
            put_in_small_commits(engine, 600_000 + 1000 * number)
            grown.append(path.stat().st_size - before)
            engine.flush()
            worker.drain()
        engine.close()
    # The third segment is the first to reuse a file.
    assert grown[0] > 600_000
    assert grown[2:] == [0, 0, 0]


def test_worker_that_is_far_behind_zeroes_no_spare(monkeypatch: pytest.MonkeyPatch) -> None:
    disk, depths = MemoryDisk(), []
    engine, worker = opened(disk, replace(OPTIONS, level0_runs=1, compaction_bytes_s=1024))
    blank = disk.blank

    def record_depth(*names, size_bytes):
        depths.append(engine.stats()["level0_depth"])
        blank(*names, size_bytes=size_bytes)

    monkeypatch.setattr(disk, "blank", record_depth)
    for _ in range(8):
        engine.apply([b"a"], [bytes(10_000)])
        engine.flush()
        worker.drain()
    # The rate limit holds compactions back until they become urgent, at a depth of 3.
    assert engine.stats()["compactions"] > 1
    assert max(depths) == 2
