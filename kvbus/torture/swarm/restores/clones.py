"""The fault that boots a clone of a member's machine for a while, with the member's configuration."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import cast

from kvbus.sim.process import Process
from kvbus.sim.world import World
from kvbus.torture.fault_injector import FaultInjector
from kvbus.torture.plan import Fault
from kvbus.torture.swarm.losses import Losses
from kvbus.torture.swarm.rollbacks import Steps


@dataclass(eq=False)
class Clone:
    """One ``boot_clone`` fault. ``is_managed`` returns whether the operator may stop and start a member.

    A peer whose link to the member is down cannot tell the clone from the member. The member may then be rebuilt, so
    the fault waits until the cluster can spare it. While all links are up, no peer may accept the clone.
    """

    world: World
    injector: FaultInjector
    losses: Losses
    params: Mapping[str, object]
    is_managed: Callable[[str], bool]

    def __post_init__(self) -> None:
        self._name = str(self.params["node"])
        self._member = self.world.processes[self._name]
        self._clone: Process | None = None
        self._sessions: dict[str, int] = {}

    def steps(self) -> Steps:
        """Take the image and boot the clone. Stop early if the member leaves the cluster."""
        world, name, member = self.world, self._name, self._member
        while not (member.is_up and self.losses.can_lose(name) and not self.losses.is_pending(name)):
            yield False
            if not self._is_member():
                return
        image = world.take_image(name)
        if self.params["stopped"]:
            # The member's next start and the clone's then have the same incarnation.
            for kind in ("kill", "start"):
                self.injector.apply(Fault(0.0, kind, {"node": name}))
            for _ in range(10):
                yield False
            if not self._is_member() or not self.losses.can_lose(name) or self.losses.is_pending(name):
                return
        image.capacity_bytes, image.fail_sync = None, False
        self._sessions = self._links_to_member()
        self._clone = world.start_clone(name, image)
        self.losses.reserve(name, self._is_over)
        world.timeline.at(world.timeline.now + cast("float", self.params["seconds"]), self._clone.kill)

    def is_running_as(self, name: str) -> bool:
        """Return whether this is a running clone of the member ``name``."""
        return name == self._name and self._clone is not None and self._clone.is_up

    def _is_member(self) -> bool:
        return self.is_managed(self._name) and self.world.processes[self._name] is self._member

    def _links_to_member(self) -> dict[str, int]:
        """Return the session of each peer's link to the member, or 0 if the link is down."""
        peers = {name: self.world.processes.get(name) for name in self.world.members() if name != self._name}
        links = {name: each and each.peers.get(self._member.index) for name, each in peers.items()}
        return {name: link.session_number if link and link.is_up else 0 for name, link in links.items()}

    def _is_over(self) -> bool:
        if not self._is_member():
            return True
        sessions = self._links_to_member()
        if self._sessions and (sessions != self._sessions or not all(sessions.values())):
            self._sessions = {}
            self.losses.allow_rebuild(self._name)
        assert self._clone is not None
        if self._sessions and any(link.is_up for link in self._clone.peers.values()):
            self.losses.displaced[self._name] = None
        return not self._clone.is_up and all(sessions.values()) and self.injector.is_undisturbed(self._name)
