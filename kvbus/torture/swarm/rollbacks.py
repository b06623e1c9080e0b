"""The fault that takes a node back in time: its whole disk returns to an image, or its log loses its end.

The fault waits until the cluster promises to notice it. Either every other member has seen the lost writes, or the node
meets such a member as soon as it starts. One further member may lag behind, and all others may be out of reach.
If one lags, the operator holds back all further faults until the node has learned of its rollback.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import NamedTuple, cast

from kvbus.core.types import NodeIndex
from kvbus.identity.peer_positions import SAVE_SECONDS
from kvbus.sim.disk import MemoryDisk
from kvbus.sim.process import Process
from kvbus.sim.world import World
from kvbus.torture.fault_injector import FaultInjector
from kvbus.torture.plan import Fault
from kvbus.torture.swarm.losses import Losses

_RUN_SECONDS = 0.7
"""How long the node runs between two of the starts that it will forget."""
_APART_SECONDS = 3.5
"""How long the node is isolated, or one peer is down. An isolated node serves requests after 2 s."""

Steps = Iterator[bool]
"""A procedure that yields False whenever it waits for virtual time to pass."""


class _Image(NamedTuple):
    """A disk image, with the starts and an upper bound of the LSN that it records, and the members that it knows."""

    disk: MemoryDisk
    start_ids: list[int]
    lsn: int
    members: list[NodeIndex]
    had_met_all_members: bool


@dataclass(eq=False)
class Rollback:
    """One ``roll_back`` fault.

    Attributes:
        is_managed: Returns whether a name belongs to a member that the operator may stop and start.
        start_damaged: Starts a node, with an empty data directory if its own cannot be opened.
    """

    world: World
    injector: FaultInjector
    losses: Losses
    params: Mapping[str, object]
    is_managed: Callable[[str], bool]
    start_damaged: Callable[[str], None]

    def __post_init__(self) -> None:
        self._name = str(self.params["node"])
        self._process = self.world.processes[self._name]
        self._rng = Random(f"rollback {self._name} {self.world.timeline.now}")

    def steps(self) -> Steps:
        """Take the image, let the node move on, and restore the image. Stop early if the node leaves the cluster."""
        for is_done in self._steps():
            yield is_done
            if not self.is_managed(self._name) or self.world.processes[self._name] is not self._process:
                return

    def _steps(self) -> Steps:
        name, params = self._name, self.params
        while not (self._process.is_up and self.losses.can_lose(name) and not self.losses.is_pending(name)):
            yield False
        if params["stopped"]:
            yield from self._stop()
        image = self._take_image()
        self._apply("start", name)
        yield from self._sleep(cast("float", params.get("age", 0.0)))
        others = self._others()
        absent = self._rng.choice(others) if len(others) > 1 else name
        if params["peers"] == "lagging" and absent != name:
            self._apply("kill", absent)
        for _ in range(cast("int", params["starts"])):
            yield from self._sleep(_RUN_SECONDS)
            yield from self._stop()
            self._apply("start", name)
        informed: list[str] = []
        while not self._is_noticed(image, informed):
            # A peer that crashes remembers only the positions that it has saved.
            informed = self._informed_peers(image)
            yield from self._sleep(SAVE_SECONDS)
        is_known_to_all = set(informed) == set(self._others())
        if is_known_to_all and params["peers"] == "isolated":
            self.injector.apply(Fault(0.0, "partition", {"sides": name}))
        elif is_known_to_all and params["peers"] == "down":
            self._apply("kill", absent)
        if not is_known_to_all:
            self.losses.must_meet.add(self._name)
        self._restore(image)
        if params["peers"] in ("isolated", "down"):
            yield from self._sleep(_APART_SECONDS)
            self.injector.apply(Fault(0.0, "heal"))
        self._apply("start", absent)

    def _take_image(self) -> _Image:
        process = self._process
        disk = process.disk.crash(self._rng) if process.is_up else process.disk.kill()
        start_ids = [start.start_id for start in process.directory.identity.starts]
        members, has_met_all = (
            process.topology.state.current_members(),
            not process.directory.identity.unchecked_since_ms,
        )
        return _Image(disk, start_ids, process.engine.applied_lsn, members, has_met_all)

    def _informed_peers(self, image: _Image) -> list[str]:
        """Return the members that have seen the node beyond ``image``."""
        peers = [(name, self.world.processes[name]) for name in self._others()]
        seen = {name: each.assembly.handshake.rollbacks.peers.get(self._name) for name, each in peers if each.is_up}
        return [
            name
            for name, position in seen.items()
            if position and (position.start_id not in image.start_ids or position.lsn > image.lsn)
            if position.lsn > image.lsn or not self.params["log_only"]
        ]

    def _is_noticed(self, image: _Image, informed: list[str]) -> bool:
        """Return whether the cluster must notice and survive the rollback, given the peers that were ``informed``."""
        name, others = self._name, self._others()
        if not self.losses.can_lose(name) or self.losses.is_pending(name):
            return False
        if not any(self.world.topology.index[other] in image.members for other in others):
            return False
        informed[:] = [peer for peer in self._informed_peers(image) if peer in informed]
        return set(informed) == set(others) or any(self.injector.is_undisturbed(peer) for peer in informed)

    def _restore(self, image: _Image) -> None:
        world, process = self.world, self._process
        highest_incarnation = process.directory.identity.incarnation
        world.kill(self._name)
        self.injector.repair_machine(self._name)
        had_met_all_members = not process.directory.identity.unchecked_since_ms
        if not (self.params["log_only"] and _cut_log(process.disk, image.disk)):
            had_met_all_members = image.had_met_all_members
            image.disk.size_bytes = process.disk.size_bytes
            process.disk = image.disk
        world.log_event(self._name, "rolled back")
        self.losses.add(self._name, partial(self._is_rebuilt, highest_incarnation))
        self.losses.unaware.add(self._name)
        self.losses.record_rollback(self._name, had_met_all_members=had_met_all_members)
        self.start_damaged(self._name)

    def _is_rebuilt(self, highest_incarnation: int) -> bool:
        world = self.world
        if not world.topology.member_mask >> self._process.index & 1:
            return not world.is_rebalancing()
        process: Process = world.processes[self._name]
        if not (self.is_managed(self._name) and process.is_up and process.node.is_ready()):
            return False
        return process.assembly.handshake.rebuilt_in > highest_incarnation

    def _others(self) -> list[str]:
        return [name for name in self.world.members() if name != self._name and self.is_managed(name)]

    def _apply(self, kind: str, name: str) -> None:
        if self.is_managed(name):
            self.injector.apply(Fault(0.0, kind, {"node": name}))

    def _stop(self) -> Steps:
        self._apply("stop", self._name)
        while self._process.is_up and self._process.node.stopping:
            yield False

    def _sleep(self, seconds: float) -> Steps:
        end = self.world.timeline.now + seconds
        while self.world.timeline.now < end:
            yield False


def _cut_log(disk: MemoryDisk, image: MemoryDisk) -> bool:
    """Remove the log records that ``image`` lacks. Return False if they are not all in the newest segment."""
    path = newest_segment(disk)
    if path is None or path != newest_segment(image):
        return False
    disk.files[path].shorten(len(image.files[path].data.rstrip(b"\0")))
    return True


def newest_segment(disk: MemoryDisk) -> str | None:
    """Return the path of the last log segment that is not merely preallocated."""
    return max((path for path, file in disk.files.items() if path.startswith("log-0") and any(file.data)), default=None)
