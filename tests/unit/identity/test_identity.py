"""The identity of a data directory: incarnations, hold handover, and directories that belong to other nodes."""

import json
import resource
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from kvbus.errors import ConfigError, CorruptionError
from kvbus.identity.handshake import KnownPeer
from kvbus.identity.node_file import IdentityFile
from kvbus.ports.disk import HeldDisk
from kvbus.runtime.disk.os_disk import OsDisk
from kvbus.sim.disk import MemoryDisk

pytestmark = pytest.mark.tier("data")


YEAR_2025_MS = 1_735_689_600_000
UNIT_MS = 15_000
NOW_MS = YEAR_2025_MS + 1000 * UNIT_MS


def identity_on(disk: HeldDisk) -> IdentityFile:
    return IdentityFile(disk, "data")


def test_every_start_raises_the_incarnation_and_keeps_the_id() -> None:
    disk = MemoryDisk()
    first = identity_on(disk).start("demo", "n1", "three", NOW_MS)
    second = identity_on(disk).start("demo", "n1", "three", NOW_MS)
    assert second.incarnation == first.incarnation + 1
    assert first.node_id == second.node_id


def test_incarnation_follows_the_clock_until_joined_and_then_increments() -> None:
    disk = MemoryDisk()
    for units, incarnation in ((1000, 1000), (5000, 5000), (2, 5001), (6000, 6000), (7000, 6001), (2, 6002)):
        started = identity_on(disk).start("demo", "n1", "three", YEAR_2025_MS + units * UNIT_MS + 999)
        assert started.incarnation == incarnation
        if incarnation == 6000:
            identity_on(disk).save(replace(started, joined=True))


def test_emptied_directory_starts_above_its_earlier_incarnations() -> None:
    lost = MemoryDisk()
    used = [identity_on(lost).start("demo", "n1", "three", NOW_MS + n * UNIT_MS).incarnation for n in range(5)]
    again = identity_on(MemoryDisk()).start("demo", "n1", "three", NOW_MS + 5 * UNIT_MS)
    assert again.incarnation > max(used)


@pytest.mark.parametrize("wall_ms", [0, YEAR_2025_MS - 1, YEAR_2025_MS + (UNIT_MS << 26)])
def test_implausible_clock_cannot_create_a_new_directory(wall_ms: int) -> None:
    disk = MemoryDisk()
    with pytest.raises(ConfigError, match="clock"):
        identity_on(disk).start("demo", "n1", "three", wall_ms)
    assert disk.list() == []
    first = identity_on(disk).start("demo", "n1", "three", YEAR_2025_MS + (UNIT_MS << 26) - 1)
    assert first.incarnation == (1 << 26) - 1
    identity_on(disk).start("demo", "n1", "three", wall_ms)


def test_hold_is_handed_over_only_once() -> None:
    disk = MemoryDisk()
    identity = identity_on(disk).start("demo", "n1", "three", NOW_MS)
    identity_on(disk).save(replace(identity, epoch_range_start=7, known_peers={"n2": KnownPeer("x", 3)}))
    resumed = identity_on(disk).start("demo", "n1", "three", NOW_MS)
    assert (resumed.epoch_range_start, resumed.known_peers) == (7, {"n2": KnownPeer("x", 3)})
    assert identity_on(disk).start("demo", "n1", "three", NOW_MS).epoch_range_start is None


@pytest.mark.parametrize(
    ("cluster", "name", "layout", "named"),
    [
        ("other", "n1", "three", "correct [cluster] name"),
        ("demo", "n2", "three", "correct [node] name"),
        ("demo", "n1", "four", "restore [cluster] initial_members and replicas"),
    ],
)
def test_a_directory_of_another_cluster_node_or_layout_is_refused(
    cluster: str, name: str, layout: str, named: str
) -> None:
    disk = MemoryDisk()
    before = identity_on(disk).start("demo", "n1", "three", NOW_MS)
    with pytest.raises(ConfigError) as refused:
        identity_on(disk).start(cluster, name, layout, NOW_MS)
    assert named in str(refused.value)
    assert identity_on(disk).start("demo", "n1", "three", NOW_MS).incarnation == before.incarnation + 1


def test_directory_with_foreign_files_or_a_corrupt_identity_is_rejected() -> None:
    disk = MemoryDisk()
    disk.replace("something", b"else")
    with pytest.raises(ConfigError, match="its own data directory"):
        identity_on(disk).start("demo", "n1", "three", NOW_MS)
    disk = MemoryDisk()
    disk.replace("node.json", b"{")
    with pytest.raises(CorruptionError, match=r"node\.json"):
        identity_on(disk).start("demo", "n1", "three", NOW_MS)


def test_first_start_can_be_repeated_after_a_crash_at_any_step() -> None:
    disk, images = MemoryDisk(), list[MemoryDisk]()
    disk.on_step = lambda: images.extend([disk.kill(), *disk.images()])
    identity_on(disk).start("demo", "n1", "three", NOW_MS)
    assert len(images) > 10
    for image in images:
        identity_on(image).start("demo", "n1", "three", NOW_MS)


def test_bit_flip_in_the_identity_file_is_detected_or_harmless() -> None:
    disk = MemoryDisk()
    identity = identity_on(disk).start("demo", "n1", "three", NOW_MS)
    identity_on(disk).save(
        replace(identity, epoch_range_start=7, shutdown_lsn=9, known_peers={"n2": KnownPeer("x", 3)})
    )
    data = disk.read("node.json")
    expected = identity_on(disk).start("demo", "n1", "three", NOW_MS)
    refused = 0
    for place in range(8 * len(data)):
        changed = bytearray(data)
        changed[place // 8] ^= 1 << place % 8
        disk.replace("node.json", bytes(changed))
        try:
            assert identity_on(disk).start("demo", "n1", "three", NOW_MS) == expected
        except ConfigError, CorruptionError:
            refused += 1
    # The remaining flips affect white space or the name of the checksum field.
    assert refused > 6 * len(data)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("incarnation", "-5"),
        ("incarnation", "1e400"),
        ("incarnation", "67108864"),
        ("incarnation", "3.5"),
        ("hold_floor", '"x"'),
        ("hold_lsn", "null"),
        ("known", "[]"),
        ("known", '{"n2": ["x", true]}'),
    ],
)
def test_identity_file_with_impossible_values_is_rejected(name: str, value: str) -> None:
    disk = MemoryDisk()
    identity_on(disk).start("demo", "n1", "three", NOW_MS)
    fields = json.loads(disk.read("node.json"))
    del fields["check"]
    text = json.dumps({**fields, name: "HERE"}).replace('"HERE"', value)
    disk.replace("node.json", text.encode())
    with pytest.raises(CorruptionError, match="restore it from a backup"):
        identity_on(disk).start("demo", "n1", "three", NOW_MS)


@pytest.mark.parametrize("starts_since", [1, 5, 60])
@pytest.mark.parametrize("minutes_since", [0, 10_000])
def test_restored_copy_gets_a_higher_incarnation_and_no_hold(starts_since: int, minutes_since: int) -> None:
    disk = MemoryDisk()
    identity = identity_on(disk).start("demo", "n1", "three", NOW_MS)
    identity_on(disk).save(replace(identity, epoch_range_start=7))
    copy = disk.kill()
    used = [identity_on(disk).start("demo", "n1", "three", NOW_MS).incarnation for _ in range(starts_since)]
    copy.stamped = "another directory"
    restored = identity_on(copy).start("demo", "n1", "three", NOW_MS + minutes_since * 4 * UNIT_MS)
    assert restored.incarnation > max(used)
    assert (restored.node_id, restored.epoch_range_start) == (identity.node_id, None)
    again = identity_on(copy).start("demo", "n1", "three", NOW_MS)
    assert again.incarnation == restored.incarnation + 1


def test_implausible_clock_cannot_start_a_copy() -> None:
    disk = MemoryDisk()
    identity_on(disk).start("demo", "n1", "three", NOW_MS)
    disk.stamped = "another directory"
    with pytest.raises(ConfigError, match="clock"):
        identity_on(disk).start("demo", "n1", "three", 0)


class Life:
    """A directory, its clock and one backup copy. ``used`` lists the incarnations that the node has run with."""

    def __init__(self) -> None:
        self.now_ms = NOW_MS
        self.used: list[int] = []
        self.disk = MemoryDisk()
        self.start()
        self.copy = self.disk.kill()

    def start(self, *, is_killed_while_it_waits: bool = False) -> None:
        def wait(seconds: float) -> None:
            assert 0 < seconds <= UNIT_MS / 1000
            if is_killed_while_it_waits:
                raise KeyboardInterrupt
            self.now_ms += round(seconds * 1000)

        try:
            started = identity_on(self.disk).start("demo", "n1", "three", self.now_ms, wait)
        except KeyboardInterrupt:
            return
        self.used.append(started.incarnation)

    def put_copy_in_place(self) -> None:
        self.disk = self.copy.kill()
        self.disk.stamped = "another directory"


@pytest.mark.parametrize("seed", range(4))
def test_no_incarnation_is_reused_across_restores_and_restarts(seed: int) -> None:
    random, life = Random(seed), Life()
    for _ in range(random.choice([20, 150])):
        if random.random() < 0.1:
            life.put_copy_in_place()
        for _ in range(random.choice([0, 1, 1, 4, 300])):
            life.start(is_killed_while_it_waits=random.random() < 0.1)
            life.now_ms += random.choice([0, 1, 700, 20_000])
    assert len(set(life.used)) == len(life.used)


@pytest.mark.parametrize("seed", range(4))
def test_sole_node_never_waits_and_its_version_epochs_rise_across_restores_and_restarts(seed: int) -> None:
    random, now_ms, disk, waits, epochs = Random(seed), NOW_MS, MemoryDisk(), list[float](), list[int]()
    copies = []
    for number in range(60):
        for _ in range(random.choice([1, 1, 4, 300])):
            started = identity_on(disk).start("demo", "n1", "one", now_ms, waits.append, is_alone=True)
            epochs.append(started.first_epoch or started.incarnation << 38)
            now_ms += random.choice([1, 700])
        now_ms += random.choice([0, 20_000, 4_000_000])
        copies.append(disk.kill())
        disk = random.choice(copies).kill()
        disk.stamped = f"copy {number}"
    assert (waits, epochs) == ([], sorted({*epochs}))


def test_sole_node_waits_out_a_small_step_of_the_clock() -> None:
    file, waits = identity_on(MemoryDisk()), list[float]()
    for number in range(300):
        last = file.start("demo", "n1", "one", NOW_MS + number, is_alone=True)
    started = file.start("demo", "n1", "one", NOW_MS - 2000, waits.append, is_alone=True)
    later = file.start("demo", "n1", "one", NOW_MS - 1999 + UNIT_MS, waits.append, is_alone=True)
    assert waits == [15]
    assert last.first_epoch < started.first_epoch < later.first_epoch


@pytest.mark.parametrize(("is_alone", "later_ms"), [(False, 1), (True, -UNIT_MS)], ids=["new peer", "wrong clock"])
def test_version_epochs_rise_when_a_sole_node_stops_taking_them_from_the_clock(is_alone: bool, later_ms: int) -> None:
    file = identity_on(MemoryDisk())
    for number in range(300):
        last = file.start("demo", "n1", "one", NOW_MS + number, is_alone=True)
    started = file.start("demo", "n1", "one", NOW_MS + 299 + later_ms, is_alone=is_alone)
    assert started.first_epoch == 0 < last.first_epoch >> 38 < started.incarnation


def test_start_waits_only_after_a_burst_of_restarts() -> None:
    disk, waits = MemoryDisk(), list[float]()
    for _ in range(257):
        identity_on(disk).start("demo", "n1", "three", NOW_MS, waits.append)
    assert waits == [15.0]


def test_a_start_does_not_wait_for_a_clock_that_was_set_back() -> None:
    disk, waits = MemoryDisk(), list[float]()
    for now_ms in (NOW_MS, NOW_MS - 300 * UNIT_MS, 0):
        identity_on(disk).start("demo", "n1", "three", now_ms, waits.append)
    assert waits == []


@pytest.mark.parametrize(
    ("setting", "default", "other", "stored", "from_default", "from_other"),
    [
        ("modes", "ap", "cp", {"b": "cp"}, "of mode ap here, and the configuration says cp", "restore mode = 'cp'"),
        ("placements", "keys", "one", {"b": "one"}, "of placement keys here", "restore placement = 'one'"),
        ("typed", False, True, ("b",), "written with typed = false", "written with typed = true"),
    ],
)
def test_a_keyspace_with_data_keeps_its_permanent_settings(setting, default, other, stored, from_default, from_other):
    file = IdentityFile(MemoryDisk(), "/data", lambda: "id")

    def restart_with(values, *, has_keys):
        settings = {"modes": {}, "placements": {}, "typed": {}, setting: values}
        identity = file.record_keyspaces(file.start("c", "n1", "l", NOW_MS), lambda name: has_keys, **settings)
        assert identity == file.read()
        return getattr(identity, setting)

    assert restart_with({"a": default, "b": other}, has_keys=False) == stored
    assert restart_with({"a": default}, has_keys=True) == restart_with({"b": other}, has_keys=True) == stored
    with pytest.raises(ConfigError, match=f"keyspace a has data .*{from_default}"):
        restart_with({"a": other}, has_keys=True)
    with pytest.raises(ConfigError, match=f"keyspace b has data .*{from_other}"):
        restart_with({"b": default}, has_keys=True)
    assert list(restart_with({"a": other, "b": default}, has_keys=False)) == ["a"]


def test_failed_start_on_a_full_disk_does_not_mark_the_directory_as_a_copy(tmp_path: Path) -> None:
    with closing(OsDisk(tmp_path)) as disk:
        before = identity_on(disk).start("demo", "n1", "three", NOW_MS)
        limits = resource.getrlimit(resource.RLIMIT_FSIZE)
        resource.setrlimit(resource.RLIMIT_FSIZE, (100, limits[1]))
        try:
            with pytest.raises(OSError, match="too large"):
                identity_on(disk).start("demo", "n1", "three", NOW_MS)
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        again = identity_on(disk).start("demo", "n1", "three", NOW_MS)
    assert (again.incarnation, again.copy_of) == (before.incarnation + 1, 0)
