"""Small file systems for nodes, and a writer that keeps writing while they fill."""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random
from time import monotonic, sleep

from kvbus.client import Client
from kvbus.errors import ClientError
from kvbus.ports.disk import NEW_CLUSTER_NAME
from tests.live.issued_versions import IssuedVersions
from tests.live.local_cluster import LocalCluster
from tests.live.private_mounts import PrivateMounts, make_image

_DISK_BYTES = 48 << 20
_BATCH = 64
_VALUE_BYTES = 300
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


@contextmanager
def small_disk(nodes: LocalCluster, name: str, kind: str, image: Path) -> Iterator[Disk]:
    """Mount a small file system at the data directory of a founding member."""
    with PrivateMounts() as mounts:
        if kind == "ext4":
            make_image(image, _DISK_BYTES)
            mounts.mount_image(image, nodes.data(name))
        else:
            mounts.mount_memory(nodes.data(name), _DISK_BYTES)
        (mounts.view(nodes.data(name)) / NEW_CLUSTER_NAME).touch()
        yield Disk(mounts, nodes.data(name))
