"""The fixture's implementation for simulated clusters, which run in virtual time and are reproducible by seed."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial, wraps
from itertools import count
from math import inf
from random import Random
from threading import Event
from typing import Any, NoReturn, TypeVar, cast

from kvbus.client import AsyncClient, Client
from kvbus.client.machine.state_machine import Routing
from kvbus.client.transport.simulation import SimulatedUrl, Simulation, simulated_urls
from kvbus.client.url import SIMULATION
from kvbus.config.data_centres import Sites
from kvbus.core.faults.link_rules import PARTITION
from kvbus.core.faults.partition_spec import LinkDirection
from kvbus.core.keyspace import DEFAULT_KEYSPACE, Keyspace
from kvbus.core.quorum import mask_of
from kvbus.errors import ConfigError
from kvbus.sim.client import ClientShell, SimClient
from kvbus.sim.disk import MemoryDisk
from kvbus.sim.network import BadLine
from kvbus.sim.world import World
from kvbus.testing.convergence import digests_converged
from kvbus.testing.harness.cluster import Cluster, LinkFault, NotConverged
from kvbus.testing.harness.journal import FAULT
from kvbus.testing.harness.random_faults import LOST_REPLY, RequestFaults
from kvbus.testing.harness.virtual_time import DEFAULT_LIMIT_SECONDS, VirtualTime

_POLL_SECONDS = 0.05
_START_SECONDS = 30.0
_NO_SOCKETS = (
    "the simulated cluster has no sockets; code that opens its own connections needs a real cluster: "
    'mark the test with kvbus(mode="real"), or run pytest with --kvbus-mode real'
)
_numbers = count(1)
Method = TypeVar("Method", bound=Callable[..., object])


def _exclusive(method: Method) -> Method:
    """Make a method that uses the simulator safe to call from any thread."""

    @wraps(method)
    def run(self: Any, *arguments: object, **options: object) -> object:
        return self.virtual_time.run_exclusively(partial(method, self, *arguments, **options))

    return cast("Method", run)


class SimulatedCluster(Cluster):
    """A simulated cluster under test. Each client call advances virtual time until its reply arrives.

    The ``world`` attribute provides further faults for clocks, disks and lossy links.

    Args:
        nodes: The number of nodes, or their layout in data centres.
        keyspaces: The keyspaces by name.
        seed: The random seed, which determines every delay.
        delay_ms: The round-trip time between data centres, in milliseconds.
        time_limit_s: The virtual time for which a test's event loop may wait, in seconds.
        clocks: The clocks that show virtual time, as in the ``kvbus`` marker.
    """

    def __init__(
        self,
        nodes: int | Sites,
        keyspaces: Mapping[str, Keyspace],
        *,
        seed: int = 0,
        delay_ms: int = 0,
        time_limit_s: float = DEFAULT_LIMIT_SECONDS,
        clocks: str = "virtual",
    ) -> None:
        self.seed = seed
        self.key = ""
        self._url_query = f"{SIMULATION}{next(_numbers)}"
        self._lines: dict[LinkDirection, BadLine] = {}
        self._images: dict[str, MemoryDisk] = {}
        sites = nodes if isinstance(nodes, Sites) else None
        size = nodes if isinstance(nodes, int) else len(nodes.dcs)
        delay = delay_ms / 2000
        self.world = World(size, seed=seed, keyspaces=keyspaces, grows=True, sites=sites, site_delay=delay)
        self.virtual_time = VirtualTime(self.world.timeline, seed, time_limit_s, clocks)
        self.journal, self.is_closed = self.virtual_time.journal, False
        super().__init__(self.world.names)
        self._fault_rng, self._client_numbers = Random(f"faults {seed}"), count(1)
        note = partial(self.journal.note, FAULT)
        self._request_faults = RequestFaults(self.world.timeline, self._fault_rng, self._start_fault, note)
        self._noted_link_faults = ""
        self.world.on_event = lambda name, event: None if name == "network" else note(f"{name} {event}")
        self.world.settle()
        self._wait(self._describe_learners, _START_SECONDS)

    @property
    def addresses(self) -> list[str]:
        """Not available, because a simulated cluster has no sockets.

        Raises:
            ConfigError: On every access.
        """
        raise ConfigError(_NO_SOCKETS)

    def gateway(
        self, name: str | None = None, *, keyspace: str = DEFAULT_KEYSPACE, options: Sequence[str] = ()
    ) -> NoReturn:
        """Raise :class:`kvbus.errors.ConfigError`, because a simulated cluster has no sockets."""
        raise ConfigError(_NO_SOCKETS)

    def async_client(
        self, name: str | None = None, *, keyspace: str = DEFAULT_KEYSPACE, deadline_ms: int = 5000
    ) -> AsyncClient:
        """Open an asyncio client that runs in virtual time. See :meth:`Cluster.async_client`."""
        return AsyncClient.from_url(self.url(name, keyspace=keyspace), deadline_ms=deadline_ms)

    def url(self, name: str | None = None, *, keyspace: str = DEFAULT_KEYSPACE) -> str:
        """Return a URL for which ``from_url`` opens a simulated client. See :meth:`Cluster.url`."""
        if name is not None:
            self._check(name)
        url = f"kvbus://{name or ','.join(self.names)}/{keyspace}{self._url_query}"
        simulated_urls[url] = SimulatedUrl(
            keyspace,
            partial(self.client, name, keyspace=keyspace),
            partial(self._connect, name),
        )
        return url

    @_exclusive
    def client(self, name: str | None = None, *, keyspace: str = DEFAULT_KEYSPACE, deadline_ms: int = 5000) -> Client:
        """Open a blocking client that runs in virtual time. See :meth:`Cluster.client`."""
        if name is not None:
            self._check(name)
        shell = self._open_shell(name, "topology", packing=True)
        client = SimClient(
            shell, lambda until: shell.timeline.run(inf, until), keyspace=keyspace, deadline_ms=deadline_ms
        )
        client.run_exclusively = self.virtual_time.run_exclusively
        self._opened.append(client)
        return cast("Client", client)

    @_exclusive
    def lose_next_reply(self) -> None:
        """Lose the reply to the next write that succeeds. See :meth:`Cluster.lose_next_reply`."""
        self._request_faults.replies_to_lose += 1

    @_exclusive
    def kill(self, name: str) -> None:
        """Crash a node as SIGKILL does. Use ``world.lose_power`` to lose unsynced writes as well."""
        self._check(name)
        self.world.kill(name)

    @_exclusive
    def stop(self, name: str) -> None:
        """Shut a node down cleanly, and wait until it has exited."""
        self._check(name)
        self.world.stop(name)
        self._wait(lambda: f"{name} did not stop" if self.is_up(name) else "", 10.0)

    @_exclusive
    def start(self, name: str) -> None:
        """Start a node that was killed or stopped."""
        self._check(name)
        self.world.start(name)
        self._mark_faulty_peers()

    @_exclusive
    def snapshot(self, name: str) -> None:
        """Take an image of a node's whole disk. See :meth:`Cluster.snapshot`."""
        self._check(name)
        self._images[name] = self.world.take_image(name)

    @_exclusive
    def roll_back(self, name: str) -> None:
        """Return a node's disk to its last snapshot, and start the node. See :meth:`Cluster.roll_back`."""
        self._check(name)
        if name not in self._images:
            raise ConfigError(f"{name} has no snapshot; call snapshot({name!r}) first")
        self.world.roll_back(name, self._images[name])
        self._mark_faulty_peers()

    def is_up(self, name: str) -> bool:
        """Return whether a node's process exists, even if it is paused."""
        self._check(name)
        return self.world.processes[name].is_up

    @_exclusive
    def resume(self, name: str) -> None:
        """Resume a paused or hung node."""
        self.world.resume(name)

    @_exclusive
    def sleep(self, seconds: float) -> None:
        """Advance the virtual time."""
        if not 0 <= seconds < inf:
            raise ValueError(f"sleep takes a number of seconds, not {seconds}")
        self.world.timeline.run(seconds)

    def now(self) -> float:
        """Return the virtual time, in seconds."""
        return self.world.timeline.now

    def close(self) -> None:
        """Withdraw the cluster's URLs. A simulated cluster holds no external resources."""
        self.is_closed = self.virtual_time.is_closed = True
        for url in [url for url in simulated_urls if url.endswith(self._url_query)]:
            del simulated_urls[url]

    @_exclusive
    def _connect(self, name: str | None, routing: Routing, packing: bool) -> Simulation:
        shell = self._open_shell(name, routing, packing=packing)
        rng = Random(self.world.rng.getrandbits(64))
        return Simulation(_ShellTransport(shell, self), self.now, rng, self.virtual_time.claim_running_loop)

    def _open_shell(self, name: str | None, routing: Routing, *, packing: bool) -> ClientShell:
        nodes = [name] if name else self.names
        shell = self.world.open_shell(*nodes, routing="direct" if name else routing, beside=name, packing=packing)
        client = f"client {next(self._client_numbers)}{f' at {name}' if name else ''}"
        self.journal.watch(shell.machine, client)
        shell.on_request = partial(self._request_faults.on_request, client)
        shell.loses_reply = partial(self._request_faults.loses_reply, client)
        return shell

    def _impossible_faults(self) -> dict[str, str]:
        return {kind: reason for kind, reason in super()._impossible_faults().items() if kind != LOST_REPLY}

    def _choose_faults(self, kinds: Sequence[str]) -> AbstractContextManager[None]:
        return self._request_faults.choosing(kinds)

    @_exclusive
    def _end_faults(self) -> None:
        self._request_faults.replies_to_lose = 0
        super()._end_faults()

    @_exclusive
    def _join(self) -> str:
        name = f"n{len(self.world.names) + 1}"
        self.world.join(name)
        self._wait(lambda: "" if name in self.world.processes else f"{name} is not a member yet", _START_SECONDS)
        return name

    def _remove_node(self, name: str) -> None:
        self.stop(name)

    def _dcs(self) -> Mapping[str, str]:
        return self.world.dcs()

    @_exclusive
    def _apply(self, fault: LinkFault) -> None:
        directions, rule = fault
        if rule.kind == PARTITION:
            self.world.cut(directions)
        else:
            for direction in directions:
                line = self._lines.get(direction, BadLine())
                delayed = replace(line, delay=rule.ms / 1000, jitter=rule.jitter_ms / 1000)
                self._lines[direction] = delayed if rule.kind == "delay" else replace(line, loss=rule.chance)
                self.world.rule([direction], self._lines[direction])
        self._mark_faulty_peers()
        self._note_link_faults()

    @_exclusive
    def _reapply_link_faults(self) -> None:
        self.world.heal()
        self._lines.clear()
        self._mark_faulty_peers()
        for fault in self._link_faults.values():
            self._apply(fault)
        self._note_link_faults()

    @_exclusive
    def _repeat(self, action: Callable[[], float], seconds: float) -> Callable[[], None]:
        timeline, is_stopped = self.world.timeline, Event()

        def run() -> None:
            if not is_stopped.is_set():
                timeline.at(timeline.now + action(), run)

        timeline.at(timeline.now + seconds, run)
        return is_stopped.set

    def _note_link_faults(self) -> None:
        rules = [fault.rule for fault in self._link_faults.values()]
        text = "; ".join(f"{rule.kind} {rule.sides}{f' by {rule.ms} ms' if rule.ms else ''}" for rule in rules)
        if text != self._noted_link_faults:
            self._noted_link_faults = text
            self.journal.note(FAULT, f"network: {text or 'healed'}")

    def _mark_faulty_peers(self) -> None:
        """Mark the links of each node that have a fault, as the transport of a real node does."""
        processes = self.world.processes
        directions = [direction for fault in self._link_faults.values() for direction in fault.directions]
        for name, process in processes.items():
            if process.is_up:
                peers = [processes[receiver].index for sender, receiver in directions if sender == name]
                process.node.links.faulty_peers = mask_of(peers)

    def _check(self, name: str) -> None:
        if name not in self.names:
            raise ConfigError(f"no node {name!r}; there are: {', '.join(self.names)}")

    @_exclusive
    def _pause(self, name: str) -> None:
        self._check(name)
        self.world.pause(name)

    @_exclusive
    def _hang(self, name: str) -> None:
        self._check(name)
        self.world.hang(name)

    @_exclusive
    def _wait(self, problem: Callable[[], str], timeout_s: float) -> None:
        deadline = self.now() + timeout_s
        while message := problem():
            if self.now() >= deadline:
                raise NotConverged(f"after {timeout_s:g} virtual seconds: {message}")
            self.sleep(_POLL_SECONDS)

    def _describe_down_links(self) -> str:
        for name in self.names:
            process = self.world.processes[name]
            if not process.is_up or process.is_paused:
                return f"{name} is {'paused' if process.is_up else 'down'}"
            down = [self.world.name_of(peer) for peer, link in process.peers.items() if not link.is_up]
            unlinked = [each for each in down if each in self.names]
            if unlinked:
                return f"{name} has no link to {', '.join(unlinked)}"
        return ""

    def _stats(self, name: str) -> Mapping[str, object]:
        return self.world.processes[name].node.stats()

    def _describe_divergence(self) -> str:
        keyspaces = self.world.processes[self.names[0]].config.keyspaces
        verdicts = (digests_converged(self.world.digests(name)) for name in keyspaces)
        return next((verdict.reason for verdict in verdicts if verdict.ok is False), "")


class _ShellTransport:
    """The transport of a simulated ``AsyncClient``. The shell sends, receives and expires requests by itself."""

    def __init__(self, shell: ClientShell, cluster: SimulatedCluster) -> None:
        self.machine, self._shell, self._cluster = shell.machine, shell, cluster

    def reconcile(self) -> None:
        """Claim the loop again, because it returns to real time after each test, and the client may live longer."""
        if self._cluster.is_closed and not self._cluster.virtual_time.is_in_use:
            self.machine.close()
        elif self.machine.busy:
            self._cluster.virtual_time.claim_running_loop()

    def transmit(self) -> tuple[()]:
        self._shell.wake()
        return ()

    def poll_timeout(self) -> float:
        return _POLL_SECONDS

    def close(self) -> None:
        self._cluster.virtual_time.run_exclusively(self._shell.close)
