"""The ballast keyspace, with which a cluster fills its own disks."""

from functools import partial
from random import Random
from typing import cast

from kvbus.sim.plain_client import Fields, PlainClient
from kvbus.sim.world import World
from kvbus.store.disk_reserve import reserve_of
from kvbus.torture.plan import Fault, Plan
from kvbus.torture.swarm.session import Session, new_keyspace, outcome_of

BALLAST_FAULT = "fill_with_data"
_NAME = "ballast"
_WRITE_SECONDS = 0.04
_VALUE_BYTES = 10_000
_REFUSALS = 40
"""The client deletes every second key after this many refused puts."""
_OTHER_DISKS_FACTOR = 4
_LARGE_DISK_BYTES = 1 << 40


class Ballast:
    """Shrinks the disks and alternately fills them and deletes keys. A drop must finally free every disk."""

    def __init__(self, plan: Plan, world: World, clients: dict[str, PlainClient], end: float) -> None:
        self._world, self._end = world, end
        self._rng = Random(f"ballast {plan.seed}")
        self._session = Session(world, clients, self._rng, _NAME, "")
        self._keys: list[bytes] = []
        self._refusals = 0

    def apply(self, fault: Fault) -> None:
        """Leave each disk between one and two times ``bytes`` of free space, and start to write.

        If the fault names a ``node``, that node fills first, and misses writes while the others have room.
        """
        free_bytes, first = cast("int", fault.params["bytes"]), fault.params.get("node")
        for name, process in self._world.processes.items():
            factor = 1 if first in (None, name) else _OTHER_DISKS_FACTOR
            process.disk.size_bytes = process.disk.used_bytes() + factor * self._rng.randint(free_bytes, 2 * free_bytes)
        self._world.change_members("admin.keyspace", new_keyspace(_NAME, fault.params["mode"]), self._write)

    def full_members(self) -> list[str]:
        """Return the running members that refuse new data."""
        processes = {name: self._world.processes.get(name) for name in self._world.members()}
        return [name for name, each in processes.items() if each and each.is_up and reserve_of(each.engine).is_reached]

    def enlarge_disks(self) -> None:
        """Make room for the copies that the final switches and restores write."""
        for process in self._world.processes.values():
            process.disk.size_bytes = _LARGE_DISK_BYTES

    def _write(self, reply: Fields | None = None) -> None:
        session, timeline = self._session, self._world.timeline
        if timeline.now >= self._end:
            self._world.change_members("admin.drop_keyspace", {"name": _NAME, "generation": 0})
            return
        if self._refusals >= _REFUSALS:
            for key in self._keys[::2]:
                session.send(session.choose_member(), {"op": "delete", "key": key}, lambda reply: None)
            self._keys, self._refusals = self._keys[1::2], 0
        key = self._rng.randbytes(8)
        fields = {"op": "put", "key": key, "value": self._rng.randbytes(_VALUE_BYTES)}
        session.send(session.choose_member(), fields, partial(self._on_put, key))
        timeline.at(timeline.now + _WRITE_SECONDS, self._write)

    def _on_put(self, key: bytes, reply: Fields | None) -> None:
        outcome, code = outcome_of(reply)
        self._refusals += code == "read_only"
        if outcome != "failed":
            self._keys.append(key)
