"""The fault that ends a run: all members are restored from disk images of different ages, and start in any order.

With ``kvbus adopt``, the operator first forgets the node that boots last, and the others must refuse it. A cluster of
three may also be restored without that command, and two of its nodes must then serve.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from random import Random
from typing import cast

from kvbus.client.replies import GetReply, PutReply
from kvbus.errors import ClientError
from kvbus.sim.disk import MemoryDisk
from kvbus.sim.world import World
from kvbus.testing.verdict import Verdict
from kvbus.torture.checks.invariants import verdict_of

RESTORE_FAULT = "restore_cluster"
_KEYS = 12
_RECOVERY_SECONDS = 60.0
_SETTLE_SECONDS = 8.0
"""A restore without the command has led to any divergence after this time."""
_BOOT_SECONDS = 2.0
_TOKEN = "drill"


class ClusterRestore:
    """One ``restore_cluster`` fault in a healthy cluster. ``modes`` maps the keyspaces to check to their modes."""

    def __init__(self, world: World, rng: Random, modes: Mapping[str, str], params: Mapping[str, object]) -> None:
        self._world, self._rng, self._modes = world, rng, modes
        self._apart_seconds, self._late_seconds = cast("float", params["apart"]), cast("float", params["late"])
        self._members = world.members()
        self._adopts = bool(params["adopts"]) or not len(self._members) == len(world.topology.owners[0]) == 3
        self._highest_rev = 0

    def run(self) -> Verdict:
        """Take the images, restore them, and check the restored cluster."""
        kept = self._write("old", self._members[0])
        images = self._take_images()
        for name in self._members:
            self._world.kill(name)
        violations = list(self._boot(images))
        violations = violations or list(self._check(kept))
        return verdict_of("restored", violations, "the restored cluster had the oldest image's writes", len(images))

    def _write(self, prefix: str, via: str) -> dict[str, list[bytes]]:
        """Write new keys, and return those that a quorum has acknowledged, by keyspace."""
        keys = [f"restore-{prefix}-{number}".encode() for number in range(_KEYS)]
        acknowledged: dict[str, list[bytes]] = {}
        for keyspace, mode in self._modes.items():
            with self._world.client(via, keyspace=keyspace) as client:
                values = dict(zip(keys, keys, strict=True))
                replies = client.put_many(values, cl="quorum") if mode == "ap" else client.put_many(values)
            written = {key: each for key, each in zip(keys, replies, strict=True) if isinstance(each, PutReply)}
            self._highest_rev = max([self._highest_rev, *(each.rev or 0 for each in written.values())])
            acknowledged[keyspace] = list(written)
        return acknowledged

    def _take_images(self) -> dict[str, MemoryDisk]:
        """Take one image after the other, under writes. The topology may change in between."""
        world, rng, images = self._world, self._rng, dict[str, MemoryDisk]()
        for name in rng.sample(self._members, len(self._members)):
            images[name] = world.take_image(name)
            self._write(name, rng.choice(self._members))
            if self._adopts and rng.random() < 1 / len(self._members):
                world.change_members(
                    "admin.keyspace", {"name": f"after-{name}", "mode": next(iter(self._modes.values()))}
                )
                world.timeline.run(_RECOVERY_SECONDS, until=lambda: not world.pending_admin_commands)
            world.timeline.run(self._apart_seconds * min(1, 3 / len(self._members)))
        return images

    def _boot(self, images: Mapping[str, MemoryDisk]) -> Iterator[str]:
        world = self._world
        *early, last = self._rng.sample(self._members, len(self._members))
        for name, image in images.items():
            world.processes[name].disk = image.kill()
        for name in early:
            if self._adopts:
                world.adopt(name, _TOKEN)
            world.start(name)
            world.timeline.run(self._rng.uniform(0, _BOOT_SECONDS / len(early)))
        world.timeline.run(self._late_seconds)
        if self._adopts:
            world.start(last)
            world.timeline.run(_BOOT_SECONDS)
            if any(link.is_up for link in world.processes[last].peers.values()):
                yield f"the adopted nodes accepted {last}, which was not adopted"
            if ready := [name for name in early if world.processes[name].node.is_ready()]:
                yield f"{', '.join(ready)} became ready before {last} was adopted"
            world.kill(last)
            world.adopt(last, _TOKEN)
        world.start(last)

    def _ready(self) -> list[str]:
        processes = self._world.processes
        return [name for name in self._members if processes[name].is_up and processes[name].node.is_ready()]

    def _check(self, kept: Mapping[str, list[bytes]]) -> Iterator[str]:
        world, needed = self._world, len(self._members) - (not self._adopts)
        world.timeline.run(0 if self._adopts else _SETTLE_SECONDS)
        world.timeline.poll(_RECOVERY_SECONDS, lambda: len(self._ready()) >= needed)
        if len(ready := self._ready()) < needed:
            yield f"only {ready} of {self._members} became ready after the restore"
            return
        # A witness becomes ready before its groups have their leaders.
        world.timeline.run(_BOOT_SECONDS)
        for keyspace, mode in self._modes.items():
            with world.client(self._rng.choice(ready), keyspace=keyspace) as client:
                keys = kept[keyspace]
                replies = client.get_many(keys, cl="quorum") if mode == "ap" else client.get_many(keys)
                for key, reply in zip(keys, replies, strict=True):
                    if not isinstance(reply, GetReply) or reply.values != [key]:
                        yield f"{keyspace}/{key.decode()} was written before the oldest image, but is now {reply!r}"
                if mode == "cp" and self._adopts:
                    (written,) = client.put_many({b"restore-new": b""})
                    if isinstance(written, ClientError) or (written.rev or 0) <= self._highest_rev:
                        yield f"{keyspace} had reached revision {self._highest_rev}, but a put returned {written!r}"
