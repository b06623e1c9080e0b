"""The faults that a liveness run gives its victim, either for good or again and again."""

from collections.abc import Callable, Sequence
from functools import partial
from random import Random

from kvbus.sim.network import BadLine, Direction
from kvbus.sim.world import World
from kvbus.torture.liveness.clients import CLIENTS_END
from kvbus.torture.plan import Fault, Plan
from kvbus.torture.swarm.operator import Operator

_MTU_BYTES = 1400


class VictimFault:
    """The fault that a plan's ``fail_permanently`` names."""

    def __init__(self, plan: Plan, world: World, operator: Operator, rng: Random) -> None:
        self._plan, self._world, self._operator, self._rng = plan, world, operator, rng
        self.how = next((str(fault.params["how"]) for fault in plan.faults if "how" in fault.params), "")
        self._has_ended = False

    def inject(self, victim: str, members: list[str]) -> None:
        """Give the fault to ``victim``, which is one of ``members``."""
        how, network, rng, me = self.how, self._world.network, self._rng, self._world.processes[victim].index
        if how in ("partly_connected", "flapping_peer_link"):
            peers: list[int] = [self._world.processes[name].index for name in members if name != victim]
            peers = rng.sample(peers, rng.randint(1, len(peers) - 1))
        else:
            # The fault also affects the links to the nodes that join later.
            peers = [peer for peer in range(2 * len(self._plan.names())) if peer != me]
        outbound: list[Direction] = [(me, peer) for peer in peers]
        inbound: list[Direction] = [(peer, me) for peer in peers]
        peer_links, client_links = outbound + inbound, [(me, CLIENTS_END), (CLIENTS_END, me)]
        flapping = {
            "flapping_link": peer_links + client_links,
            "flapping_peer_link": peer_links,
            "flapping_client_link": client_links,
        }

        def apply(kind: str, **params: object) -> None:
            self._operator.apply(Fault(0.0, kind, {"node": victim, **params}))

        if how in flapping:
            self._repeat(partial(network.cut, flapping[how]), partial(network.mend, flapping[how]))
        elif how == "crash_loop":
            self._repeat(partial(apply, rng.choice(("kill", "lose_power"))), partial(apply, "start"))
        elif how == "recurring_hang":
            self._repeat(partial(apply, rng.choice(("pause", "hang"))), partial(apply, "resume"))
        elif how == "packet_loss":
            network.lose_packets(peer_links + client_links, rng.choice((0.3, 0.4)))
        elif how == "wrong_mtu":
            network.lose_packets(peer_links + client_links, 0.0, _MTU_BYTES)
        elif how in ("isolated", "partly_connected"):
            network.cut(peer_links)
        elif how in ("no_inbound", "no_outbound"):
            network.firewall(inbound if how == "no_inbound" else outbound)
        elif how == "one_way":
            network.cut(rng.choice((outbound, inbound)))
        elif how == "slow_link":
            network.rule(peer_links, BadLine(delay=rng.choice((0.2, 0.4, 0.6))))
        elif how == "mild_delay":
            network.rule(peer_links + client_links, BadLine(delay=rng.choice((0.03, 0.08, 0.15, 0.2))))
        elif how == "slow_client_link":
            network.rule(client_links, BadLine(delay=rng.choice((0.2, 0.6))))
        elif how == "starved_cpu":
            self._cycle([(partial(apply, "hang"), 0.9), (partial(apply, "resume"), 0.1)])
        elif how == "rare_outages":
            cut, mend = (partial(action, peer_links + client_links) for action in (network.cut, network.mend))
            # The members that have just been started must connect before they can see the first outage.
            self._cycle([(mend, 2.0), (cut, rng.uniform(3, 4)), (mend, rng.uniform(24, 28))])
        elif how == "narrow_link":
            network.limit_bandwidth(peer_links, rng.choice((500, 5000)))
        elif how == "slow_disk":
            apply(how, seconds=rng.choice((0.3, 0.8, 2.0)))
        elif how == "corrupt_table":
            for _ in range(8):
                apply(how, position=rng.random())
            # A restart empties the caches.
            apply("kill")
            apply("start")
        else:
            apply(how)

    def end(self) -> None:
        """Stop repeating the fault."""
        self._has_ended = True

    def _repeat(self, fail: Callable[[], object], recover: Callable[[], object]) -> None:
        """Alternate between outages that outlast the heartbeats and phases in which the victim works."""
        self._cycle([(fail, self._rng.uniform(3, 4)), (recover, self._rng.uniform(2, 6))])

    def _cycle(self, phases: Sequence[tuple[Callable[[], object], float]]) -> None:
        """Repeat phases until :meth:`end`. Each has an action that begins it, and a duration in seconds."""
        timeline = self._world.timeline

        def begin(index: int) -> None:
            if not self._has_ended:
                action, seconds = phases[index]
                action()
                timeline.at(timeline.now + seconds, partial(begin, (index + 1) % len(phases)))

        begin(0)
