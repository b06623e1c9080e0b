"""Corrupt files in the LSM engine: each flipped byte is reported or harmless, and no wrong value is served."""

from dataclasses import replace

import pytest

from kvbus.errors import ConfigError, CorruptionError
from kvbus.sim.disk import MemoryDisk, PowerCut
from kvbus_storage import EngineOptions
from tests.unit.storage.lsm_files import ABSENT, OPTIONS, Contents, contents, disk_of, small_directory
from tests.unit.storage.lsm_workload import HIGHEST, LOWEST, State, opened, settle, state_of

pytestmark = pytest.mark.tier("data")


Seen = tuple[object, ...]


def look(disk: MemoryDisk, expected: State) -> Seen:
    """Open ``disk``, check that everything readable is correct, and report the corruption found."""
    before = contents(disk)
    try:
        engine, _ = opened(disk, OPTIONS)
    except CorruptionError as error:
        check_place(error, before)
        assert contents(disk) == before, "a start that finds damage changes nothing"
        return "start", error.path, error.offset
    damaged: list[object] = []
    for key in [*expected, *ABSENT]:
        try:
            assert engine.get(key) == expected.get(key)
        except CorruptionError as error:
            check_place(error, before)
            damaged.append((key, error.path, error.offset))
    try:
        assert dict(engine.scan(LOWEST, HIGHEST)) == expected
    except CorruptionError as error:
        check_place(error, before)
        damaged.append(("scan", error.path, error.offset))
    engine.close()
    return tuple(damaged)


def check_place(error: CorruptionError, files: Contents) -> None:
    # A missing file is also reported.
    assert 0 <= error.offset <= len(files.get(error.path, b""))
    assert f"{error.path} at byte {error.offset}" in str(error)


@pytest.mark.parametrize("mask", [0x01, 0x80, 0xFF])
@pytest.mark.parametrize("kind", ["log", "table", "manifest"])
def test_any_flipped_byte_is_reported_or_harmless_at_each_start(kind: str, mask: int) -> None:
    files, expected = small_directory()
    found = 0
    for name in [name for name in files if name.startswith(kind)]:
        for offset in range(len(files[name])):
            data = bytearray(files[name])
            data[offset] ^= mask
            disk = disk_of({**files, name: bytes(data)})
            seen = look(disk, expected)
            again = look(disk, expected)
            # After one successful start, corrupt data that were not needed may have been dropped.
            assert again in (seen, ())
            found += seen != ()
    assert found > 100


def test_flipped_byte_of_a_table_is_detected_at_every_offset() -> None:
    files, expected = small_directory()
    for name in [name for name in files if name.startswith("table-")]:
        for offset in range(len(files[name])):
            data = bytearray(files[name])
            data[offset] ^= 0x10
            assert look(disk_of({**files, name: bytes(data)}), expected) != ()


@pytest.mark.parametrize("kind", ["table", "manifest"])
def test_file_truncated_at_any_offset_is_reported_or_harmless(kind: str) -> None:
    files, expected = small_directory()
    for name in [name for name in files if name.startswith(kind)]:
        for length in range(len(files[name])):
            disk = disk_of({**files, name: files[name][:length]})
            assert look(disk, expected) in (look(disk, expected), ())


def test_missing_table_or_segment_is_reported() -> None:
    files, expected = small_directory()
    for name in files:
        left = {other: data for other, data in files.items() if other != name}
        if name.startswith("manifest-"):
            assert look(disk_of(left), expected)[1] == "manifest-*", "the tables are no leftovers then"
        else:
            assert look(disk_of(left), expected) == ("start", name, 0)


@pytest.mark.parametrize("mask", [0x01, 0xFF])
def test_maintenance_continues_on_corrupt_blocks_and_serves_no_wrong_data(mask: int) -> None:
    files, expected = small_directory()
    for name in [name for name in files if name.startswith("table-")]:
        for offset in range(0, len(files[name]), 3):
            data = bytearray(files[name])
            data[offset] ^= mask
            disk = disk_of({**files, name: bytes(data)})
            try:
                engine, worker = opened(disk, OPTIONS)
            except CorruptionError:
                continue
            engine.apply([b"new"], [b"1"])
            engine.flush()
            engine.compact()
            settle(engine, worker)
            engine.close()
            look(disk, {**expected, b"new": b"1"})


def test_corrupt_segment_is_flushed_from_memory() -> None:
    disk = MemoryDisk()
    engine, worker = opened(disk)
    engine.apply([b"a", b"b"], [b"1", b"2"])
    engine.flush()
    disk.files["log-00000001"].data[60] ^= 1
    settle(engine, worker)
    assert engine.stats()["tables"] == 1
    assert "log-00000001" not in disk.list()
    assert state_of(opened(disk.kill())[0]) == {b"a": b"1", b"b": b"2"}


def test_missing_segment_is_flushed_from_memory() -> None:
    disk = MemoryDisk()
    engine, worker = opened(disk)
    engine.apply([b"a"], [b"1"])
    engine.flush()
    disk.remove("log-00000001")
    settle(engine, worker)
    assert state_of(opened(disk.kill())[0]) == {b"a": b"1"}


def test_corrupt_header_of_the_empty_segment_after_a_flush_is_left_unchanged() -> None:
    disk = MemoryDisk()
    engine, worker = opened(disk)
    engine.apply([b"a"], [b"1"])
    engine.flush()
    settle(engine, worker)
    disk = disk.kill()
    disk.files["log-00000002"].data[20] ^= 1
    with pytest.raises(CorruptionError, match="log-00000002 at byte 0"):
        opened(disk)
    assert "log-00000002" in disk.list()


def test_leftover_file_beside_a_corrupt_table_is_harmless() -> None:
    disk = MemoryDisk()
    engine, worker = opened(disk, OPTIONS)
    for key in (b"a", b"z"):
        worker.work()
        engine.apply([key], [b"1"])
        engine.flush()
    worker.do()
    disk = disk.kill()
    disk.files["table-00000001"].data[-1] ^= 1
    engine, worker = opened(disk, OPTIONS)
    engine.apply([b"y"], [b"2"])
    engine.flush()
    settle(engine, worker)
    assert engine.multi_get([b"y", b"z"]) == [b"2", b"1"]


def test_output_of_failed_jobs_is_removed_despite_a_corrupt_table() -> None:
    disk = MemoryDisk()
    engine, worker = opened(disk, OPTIONS)
    engine.apply([b"a"], [b"1"])
    engine.flush()
    worker.work()
    disk.create("table-00000007").append(b"a person's")
    disk = disk.kill()
    disk.files["table-00000001"].data[-1] ^= 1
    engine, worker = opened(disk, OPTIONS)
    engine.apply([b"y"], [b"2"])
    engine.flush()
    assert worker.do()
    assert table_names(disk) == ["table-00000001", "table-00000007", "table-00000008"]
    worker.die()
    assert table_names(disk) == ["table-00000001", "table-00000007"]


@pytest.mark.parametrize("place", [0, -1])
def test_dropping_a_range_of_a_corrupt_table_clears_its_corruption(place: int) -> None:
    disk = MemoryDisk()
    engine, worker = opened(disk, OPTIONS)
    engine.apply([b"a", b"b", b"c"], [b"1", b"2", b"3"])
    engine.flush()
    settle(engine, worker)
    disk = disk.kill()
    disk.files["table-00000001"].data[place] ^= 1
    engine, _ = opened(disk, OPTIONS)
    engine.drop_range(b"b", b"d")
    assert engine.get(b"b") is None
    assert dict(engine.scan(b"b", b"d")) == {}
    assert [table["found"] for table in engine.explain(b"b")["sstables"]] == [False]


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("dropped", [(b"b", b"c"), (b"y", b"z")], ids=["start", "end"])
def test_scan_skips_a_corrupt_table_whose_keys_in_the_range_were_dropped(dropped, reverse):
    """The scan extends beyond the table's keys, into a range that no range deletion hides in this table."""
    disk = MemoryDisk()
    engine, worker = opened(disk, OPTIONS)
    engine.apply([b"b/1", b"m", b"y/1"], [b"one"] * 3)
    engine.flush()
    settle(engine, worker)
    engine.close()
    files = contents(disk)
    (name,) = [name for name in files if name.startswith("table-")]
    engine, _ = opened(disk_of({**files, name: bytes(len(files[name]) - 72) + files[name][-72:]}), OPTIONS)
    with pytest.raises(CorruptionError):
        engine.get(b"m")
    engine.drop_range(*dropped)
    start, end = (b"a", b"c") if dropped[0] == b"b" else (b"y", b"zz")
    assert [*engine.iterate(start, end, reverse=reverse)] == []


@pytest.mark.parametrize("kind", ["table", "manifest"])
def test_newer_version_is_rejected_and_changes_nothing(kind: str) -> None:
    files, _ = small_directory()
    name = next(name for name in files if name.startswith(kind))
    start = len(files[name]) - 72 if kind == "table" else 0
    size = 72 if kind == "table" else 24
    data = bytearray(files[name])
    data[start + 12] = 2
    data[start + 8 : start + 12] = crc_of(bytes(data[start + 12 : start + size]))
    disk = disk_of({**files, name: bytes(data)})
    with pytest.raises(ConfigError, match="newer kvbus"):
        opened(disk, OPTIONS)
    assert contents(disk) == {**files, name: bytes(data)}


def test_first_manifest_of_a_newer_version_is_not_replaced() -> None:
    body = (2).to_bytes(4, "little") + (1).to_bytes(8, "little")
    disk = disk_of({"manifest-00000001": b"KVBUSMAN" + crc_of(body) + body + b"what the newer one has here"})
    with pytest.raises(ConfigError, match="newer kvbus"):
        opened(disk)


def crc_of(data: bytes) -> bytes:
    """Return the CRC32C of ``data`` as the formats store it, computed bit by bit (RFC 3720, appendix B.4)."""
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return (crc ^ 0xFFFFFFFF).to_bytes(4, "little")


def table_names(disk: MemoryDisk) -> list[str]:
    return [name for name in disk.list() if name.startswith("table-")]


def test_explain_reports_an_unopenable_table_as_corruption() -> None:
    disk = MemoryDisk()
    engine, worker = opened(disk, OPTIONS)
    engine.apply([b"a", b"c"], [b"1", b"2"])
    engine.flush()
    worker.drain()
    (name,) = table_names(disk)
    disk.files[name].data[-100] ^= 0xFF
    engine, _ = opened(disk.kill(), OPTIONS)
    for look_up in (engine.get, engine.explain):
        with pytest.raises(CorruptionError, match="index fails its check"):
            look_up(b"a")


@pytest.mark.parametrize("is_gone", [False, True])
def test_level_0_stays_shallow_above_a_corrupt_table(is_gone: bool) -> None:
    disk = MemoryDisk()
    engine, worker = opened(disk, OPTIONS)

    def flush(number: int) -> None:
        engine.apply([b"%03d" % key for key in range(100)], [b"%d" % number] * 100)
        engine.flush()
        settle(engine, worker)

    flush(0)
    (name,) = table_names(disk)
    if is_gone:
        disk.remove(name)
    else:
        disk.files[name].data[5] ^= 0xFF
    for number in range(1, 40):
        flush(number)
    stats = engine.stats()
    assert (stats["damaged_tables"], stats["maintenance_failures"]) == (1, 1)
    assert stats["level0_depth"] <= 2 * OPTIONS.level0_runs
    assert engine.multi_get([b"000", b"099"]) == [b"39", b"39"]


def test_many_corrupt_tables_do_not_stall_writes() -> None:
    disk = MemoryDisk()
    engine, worker = opened(disk, replace(OPTIONS, level0_runs=1000))
    for number in range(120):
        engine.apply([b"%03d" % key for key in range(100)], [b"%d" % number] * 100)
        engine.flush()
        worker.drain()
    tables = table_names(disk)
    assert len(tables) == 120
    for name in tables[5::10]:
        disk.files[name].data[5] ^= 0xFF
    engine, worker = opened(disk.kill(), OPTIONS)
    settle(engine, worker)
    stats = engine.stats()
    assert stats["damaged_tables"] == 12
    assert stats["level0_depth"] <= (12 + 1) * OPTIONS.level0_runs
    assert engine.rest_seconds == 0
    assert engine.multi_get([b"000", b"099"]) == [b"119", b"119"]


def test_interrupted_start_with_a_corrupt_table_can_be_repeated() -> None:
    options = EngineOptions(memory_bytes=1 << 20, segment_bytes=4096)
    disk = MemoryDisk()
    engine, worker = opened(disk, options)
    engine.apply([b"a", b"c"], [b"1", b"2"])
    engine.flush()
    worker.drain()
    for number in range(60):
        engine.apply([b"k%03d" % number], [bytes(8000)])
        engine.commit()
    disk = disk.kill()
    (name,) = table_names(disk)
    disk.files[name].data[-100] ^= 0xFF

    def cut() -> None:
        if table_names(disk) != [name]:
            raise PowerCut

    disk.on_step = cut
    with pytest.raises(PowerCut):
        opened(disk, options)
    disk = disk.kill()
    for _ in range(2):
        engine, _ = opened(disk, options)
        assert engine.get(b"k059") == bytes(8000)
        disk = disk.kill()


def test_corrupt_table_traceback_does_not_grow_with_each_read() -> None:
    disk = MemoryDisk()
    engine, worker = opened(disk, OPTIONS)
    engine.apply([b"a"], [b"1"])
    engine.flush()
    worker.drain()
    engine.close()
    (name,) = [name for name in disk.list() if name.startswith("table-")]
    disk.files[name].data[-1] ^= 0xFF
    engine, _ = opened(disk, OPTIONS)
    depths: list[int] = []
    for _ in range(3):
        with pytest.raises(CorruptionError) as caught:
            engine.multi_get([b"a"])
        depths.append(len(caught.traceback))
    assert depths == depths[:1] * 3


@pytest.mark.parametrize("finder", ["read", "compaction"])
def test_corrupt_table_leaves_the_disk_once_its_corrupt_blocks_are_deleted(finder: str) -> None:
    disk, options = MemoryDisk(), EngineOptions(memory_bytes=1 << 24, compression="none")
    engine, worker = opened(disk, options)
    expected = {b"%c%03d" % (group, number): bytes(500) for group in b"abc" for number in range(100)}
    engine.apply([*expected], [*expected.values()])
    engine.flush()
    settle(engine, worker)
    (name,) = table_names(disk)
    disk.files[name].data[len(disk.files[name].data) // 2] ^= 0xFF
    engine, worker = opened(disk := disk.kill(), options)
    if finder == "read":
        with pytest.raises(CorruptionError):
            dict(engine.scan(b"b", b"c"))
    else:
        engine.apply([b"b"], [b"overlaps"])
        engine.flush()
        settle(engine, worker)
        engine.compact()

    engine.drop_range(b"a", b"b")
    settle(engine, worker)
    assert engine.stats()["damaged_tables"] == 1
    with pytest.raises(CorruptionError):
        dict(engine.scan(b"b", b"c"))

    engine.drop_range(b"b", b"c")
    settle(engine, worker)
    assert (engine.stats()["damaged_tables"], name in table_names(disk)) == (0, False)
    assert state_of(engine) == {key: value for key, value in expected.items() if key.startswith(b"c")}
