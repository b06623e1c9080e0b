"""A node with a full disk rejects writes, keeps serving reads and accepts writes again once space is freed."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random
from time import monotonic, sleep

import pytest

from kvbus.client import Client
from kvbus.errors import ClientError, ReadOnly
from tests.live.issued_versions import IssuedVersions
from tests.live.local_cluster import run_kvbus
from tests.live.placed_nodes import PlacedNodes, placed_nodes
from tests.live.private_mounts import PrivateMounts, make_image, need_images, need_mounts

# The small budget causes constant flushes and compactions. With the large one, the commit log append fails first.
_MUCH_UPKEEP = '[storage]\nmemory_budget = "1MiB"\n'
_NO_UPKEEP = '[storage]\nmemory_budget = "256MiB"\n'
_DISK_BYTES = 48 << 20
_BATCH = 64
_VALUE_BYTES = 300
_FILL_SECONDS = 30.0
_RECOVERY_SECONDS = 20.0
_CYCLES = 4
_BATCHES_MEANWHILE = 20
_FEW_KEYS = 300
_ALL_KEYS_AGAIN = _FEW_KEYS // _BATCH + 1
_BALLAST = "ballast"


class Disk:
    """The small file system that holds a node's data directory."""

    def __init__(self, mounts: PrivateMounts, folder: Path) -> None:
        self.mounts = mounts
        self._view = mounts.view(folder)
        self._ballast: list[Path] = []

    def fill(self, leave_bytes: int) -> None:
        """Fill the disk until at most ``leave_bytes`` are free. Retry, because the node writes concurrently."""
        ballast = self._view / f"{_BALLAST}-{len(self._ballast)}"
        self._ballast.append(ballast)
        with ballast.open("wb") as file:
            while True:
                found = os.statvfs(self._view)
                free_bytes = found.f_bavail * found.f_frsize
                if free_bytes <= leave_bytes:
                    return
                with suppress(OSError):
                    os.posix_fallocate(file.fileno(), 0, os.fstat(file.fileno()).st_size + free_bytes - leave_bytes)

    def make_room(self) -> None:
        """Delete the ballast files."""
        for ballast in self._ballast:
            ballast.unlink()
        self._ballast.clear()


class Writer:
    """Writes its keys in a loop through one node.

    Each put replaces the key's last acknowledged put. A ``blind`` writer sends empty contexts, so its values become
    siblings.
    """

    def __init__(self, client: Client, name: bytes, keys: int, *, blind: bool = False) -> None:
        self._client = client
        self._name = name
        self._keys = keys
        self._blind = blind
        self._number = 0
        self._contexts: dict[bytes, bytes | None] = {}
        self.versions = IssuedVersions()
        # These hold the values that must be readable and the values of puts with an unknown outcome.
        self.acknowledged: dict[bytes, set[bytes]] = {}
        self.unknown: dict[bytes, set[bytes]] = {}

    def write(self, w: int | None = None) -> list[ClientError]:
        """Put a batch and return its errors."""
        items: list[tuple[bytes, bytes, bytes | None]] = []
        for number in range(self._number, self._number + _BATCH):
            key = self._name + b"-%d" % (number % self._keys)
            # The values are random so that tables cannot compress them.
            items.append((key, Random(number).randbytes(_VALUE_BYTES), self._contexts.get(key, b"")))
        self._number += _BATCH
        errors: list[ClientError] = []
        replies = self._client.put_many(items, w=w, deadline_ms=1000, raise_on_error=False)
        for (key, value, ctx), reply in zip(items, replies, strict=True):
            if isinstance(reply, ClientError):
                errors.append(reply)
                if not reply.definite:
                    self.unknown.setdefault(key, set()).add(value)
                continue
            self.versions.note(key, value, ctx, reply.ctx)
            if self._blind:
                self.acknowledged.setdefault(key, set()).add(value)
            else:
                self.acknowledged[key], self._contexts[key] = {value}, reply.ctx
        return errors

    def write_until(self, done: Callable[[list[ClientError]], bool], limit_seconds: float) -> float:
        """Put batches until ``done`` accepts a batch's errors, and return the elapsed seconds."""
        begun = monotonic()
        while not done(errors := self.write()):
            assert monotonic() - begun < limit_seconds, f"after {limit_seconds} s: {errors[:1]}"
            sleep(0.01 if errors else 0)
        return monotonic() - begun

    def check(self, client: Client, r: int | None = None) -> None:
        """Assert that every acknowledged value is readable and that no rejected value is."""
        for key, reply in zip(self.acknowledged, client.get_many(self.acknowledged, r=r), strict=True):
            assert not isinstance(reply, ClientError), reply
            found, needed, unknown = set(reply.values), self.acknowledged[key], self.unknown.get(key, set())
            assert found <= needed | unknown, f"{len(found - needed - unknown)} values at {key!r} are not its writer's"
            # A non-blind put with an unknown outcome may have replaced the acknowledged value.
            replaced = bool(unknown) and not self._blind
            assert needed <= found or replaced, f"{len(needed - found)} of {len(needed)} values at {key!r} are gone"


def all_read_only(errors: Sequence[ClientError]) -> bool:
    """Return whether the whole batch was rejected because the disk is full."""
    return len(errors) == _BATCH and all(isinstance(error, ReadOnly) and error.definite for error in errors)


def none(errors: Sequence[ClientError]) -> bool:
    """Return whether the whole batch succeeded."""
    return not errors


@contextmanager
def small_disk(nodes: PlacedNodes, name: str, kind: str, image: Path) -> Iterator[Disk]:
    """Mount a small file system at a node's data directory."""
    with PrivateMounts() as mounts:
        if kind == "ext4":
            make_image(image, _DISK_BYTES)
            mounts.mount_image(image, nodes.data(name))
        else:
            mounts.mount_memory(nodes.data(name), _DISK_BYTES)
        yield Disk(mounts, nodes.data(name))


@pytest.mark.parametrize("kind", ["tmpfs", pytest.param("ext4", marks=pytest.mark.long)])
def test_full_node_serves_reads_and_resumes_writes_when_space_is_freed(kind: str, tmp_path: Path) -> None:
    need_images() if kind == "ext4" else need_mounts()
    with (
        placed_nodes(tmp_path / "cluster", 1, _MUCH_UPKEEP) as nodes,
        small_disk(nodes, "n1", kind, tmp_path / "image") as disk,
    ):
        nodes.start({"n1": disk.mounts.within})
        with nodes.client("n1") as client:
            writer = Writer(client, b"full", keys=30_000)
            writer.write_until(none, _RECOVERY_SECONDS)

            def is_told(errors: Sequence[ClientError]) -> bool:
                # A failed flush deletes its partial output, which may free space briefly.
                status = ("status", "--connect", nodes.nodes["n1"].client)
                return all_read_only(errors) and "n1 is read-only" in run_kvbus(*status).stdout

            for leave_bytes in (2 << 20, 64 << 10):
                disk.fill(leave_bytes)
                writer.write_until(is_told, _FILL_SECONDS)
                writer.check(client)
                # Wait for two free-space checks. The node must neither resume writes nor fail while the disk stays
                # full.
                sleep(2.0)
                writer.write_until(all_read_only, _FILL_SECONDS)
                disk.make_room()
                seconds = writer.write_until(none, _RECOVERY_SECONDS)
                print(f"{kind}, {leave_bytes} bytes left: writes again after {seconds:.1f} s")
            flushes = nodes.stat("n1", "flushes")
            writer.write_until(lambda errors: nodes.stat("n1", "flushes") > flushes + 2, _FILL_SECONDS)
            writer.check(client)
            failures = nodes.stat("n1", "maintenance_failures")
            assert failures > 0
            print(f"{len(writer.versions)} puts, {failures} flushes or compactions failed")
        assert '"event": "fatal"' not in nodes.log("n1")
        nodes.kill("n1")
        nodes.start({"n1": disk.mounts.within})
        with nodes.client("n1") as client:
            writer.check(client)


def test_cluster_with_a_full_node_keeps_serving_and_reuses_no_version(tmp_path: Path) -> None:
    need_mounts()
    with (
        placed_nodes(tmp_path / "cluster", 3, _NO_UPKEEP) as nodes,
        small_disk(nodes, "n1", "tmpfs", tmp_path / "image") as disk,
    ):
        within = disk.mounts.within
        nodes.start({"n1": within, "n2": within, "n3": within})
        with nodes.client("n1") as full, nodes.client("n2") as other:
            through_full, through_other = (
                Writer(full, b"one", keys=_FEW_KEYS, blind=True),
                Writer(other, b"two", keys=1000),
            )
            for cycle in range(_CYCLES):
                disk.fill(100 << 10)
                through_full.write_until(lambda errors: nodes.stat("n1", "read_only") == 1, _FILL_SECONDS)
                if cycle % 2:
                    # In the other cycles, only the failed append tells the node to stop using its version numbers.
                    through_full.write_until(all_read_only, _RECOVERY_SECONDS)
                for _ in range(_BATCHES_MEANWHILE):
                    assert through_other.write(w=2) == []
                disk.make_room()
                nodes.wait_for_stat("n1", "read_only", 0)
                for _ in range(_ALL_KEYS_AGAIN):
                    assert through_full.write() == []
            for name in nodes.nodes:
                with nodes.client(name) as client:
                    through_full.check(client, r=2)
                    through_other.check(client, r=2)
        assert nodes.log("n1").count('"event": "read_only"') == _CYCLES, "an append failed in the middle of a write"
        print(f"{len(through_full.versions)} and {len(through_other.versions)} versions, none twice")
        assert all('"event": "fatal"' not in nodes.log(name) for name in nodes.nodes)


def test_full_node_stops_cleanly(tmp_path: Path) -> None:
    need_mounts()
    with (
        placed_nodes(tmp_path / "cluster", 1, _NO_UPKEEP) as nodes,
        small_disk(nodes, "n1", "tmpfs", tmp_path / "image") as disk,
    ):
        nodes.start({"n1": disk.mounts.within})
        disk.fill(0)
        code = nodes.stop("n1")
        assert '"event": "stopped"' in nodes.log("n1")
        assert code == 0


@pytest.mark.slow
def test_start_on_a_full_disk_reports_it_and_succeeds_once_space_is_freed(tmp_path: Path) -> None:
    need_mounts()
    with (
        placed_nodes(tmp_path / "cluster", 1, _NO_UPKEEP) as nodes,
        small_disk(nodes, "n1", "tmpfs", tmp_path / "image") as disk,
    ):
        nodes.start({"n1": disk.mounts.within})
        with nodes.client("n1") as client:
            writer = Writer(client, b"stop", keys=500)
            disk.fill(100 << 10)
            writer.write_until(all_read_only, _FILL_SECONDS)
            nodes.kill("n1")
            disk.fill(0)
            nodes.launch("n1", disk.mounts.within)
            assert nodes.wait_for_exit("n1") == 1
            assert "No space left on device" in nodes.log("n1").splitlines()[-1]
            disk.make_room()
            nodes.start({"n1": disk.mounts.within})
            writer.check(client)
            writer.write_until(none, _RECOVERY_SECONDS)
