"""The faults that follow an adoption. A restored cluster must survive them as any other cluster does."""

from collections.abc import Iterator, Mapping
from random import Random

from kvbus.sim.disk import MemoryDisk
from kvbus.sim.world import World
from kvbus.torture.checks.invariants import unfinished_change
from kvbus.torture.swarm.restores.application import Application

NEW_MEMBER = "late"
"""The name of the node that joins around a restore. A plan uses no such name."""
_REBUILD_SECONDS = 60.0
_REBALANCE_SECONDS = 240.0
_REFUSAL_SECONDS = 3.0


def await_stability(world: World, when: str, seconds: float = _REBALANCE_SECONDS) -> Iterator[str]:
    """Check that all topology changes finish and all members become ready."""

    def instability() -> str:
        if change := unfinished_change(world):
            return change
        reasons = {name: world.processes[name].node.unready_reasons() for name in world.members()}
        return "; ".join(f"{name} is not ready: {each}" for name, each in reasons.items() if each)

    world.timeline.poll(seconds, lambda: not instability())
    if problem := instability():
        yield f"{when}, {problem}"


class Aftermath:
    """Applies the faults, one at a time, to a cluster that has completed the adoption with ``token``.

    ``newest`` holds the volumes that the nodes had just before the restore.
    """

    def __init__(
        self, world: World, rng: Random, application: Application, token: str, newest: Mapping[str, MemoryDisk]
    ) -> None:
        self._world, self._rng, self._application, self._token, self._newest = world, rng, application, token, newest

    def run(self) -> Iterator[str]:
        """Yield the violations. The caller stops at the first one."""
        faults = [self._hang_member, self._rebuild_member, self._bring_late_volume]
        for fault in (*self._rng.sample(faults, len(faults)), self._add_member):
            yield from fault()

    def _replicas(self) -> int:
        return min(map(len, self._world.topology.owners))

    def _recover(self, when: str, seconds: float = _REBALANCE_SECONDS) -> Iterator[str]:
        yield from await_stability(self._world, when, seconds)
        yield from self._application.check_service(when)
        yield from self._application.check_data(when, self._rng.choice(self._world.members()))

    def _hang_member(self) -> Iterator[str]:
        if self._replicas() < 3:
            return
        name = self._rng.choice(self._world.members())
        self._world.hang(name)
        yield from self._application.check_service(f"while {name} hung")
        self._world.resume(name)
        yield from self._recover(f"after {name} hung")

    def _rebuild_member(self) -> Iterator[str]:
        """Empty a member's disk, possibly after a start that no peer has seen, and start it with its file."""
        if self._replicas() < 2:
            return
        world, name = self._world, self._rng.choice(self._world.members())
        process = world.processes[name]
        world.kill(name)
        if self._rng.random() < 0.5:
            world.start(name)
            world.kill(name)
        used = process.directory.identity.incarnation
        process.disk = MemoryDisk()
        world.start(name)
        yield from self._recover(f"after the disk of {name} was emptied", _REBUILD_SECONDS)
        if (incarnation := process.directory.identity.incarnation) <= used:
            yield f"{name} was rebuilt in incarnation {incarnation}, although it had reached {used}"

    def _bring_late_volume(self) -> Iterator[str]:
        """Adopt and start a volume from just before the restore, and then undo that mistake."""
        world, members = self._world, self._world.members()
        strays = [name for name in self._newest if name not in members]
        if not strays and len(members) == 1:
            return
        name = self._rng.choice(strays or members)
        process, document = world.processes[name], world.topology.state
        world.kill(name)
        own, process.disk = process.disk, self._newest[name]
        world.adopt(name, self._token)
        world.start(name)
        world.timeline.run(_REFUSAL_SECONDS)
        others = [world.processes[each] for each in members if each != name]
        if any(each.topology.state.lineage != document.lineage for each in others):
            yield f"the late volume of {name} has replaced the topology of the adopted cluster"
        if "not_accepted" not in process.node.unready_reasons():
            yield f"the late volume of {name} was not refused"
        world.kill(name)
        if name in members:
            process.disk = own
            world.start(name)
        yield from self._recover(f"after the late volume of {name}")

    def _add_member(self) -> Iterator[str]:
        self._world.join(NEW_MEMBER if NEW_MEMBER not in self._world.members() else f"{NEW_MEMBER}r")
        yield from self._recover("after a join")
