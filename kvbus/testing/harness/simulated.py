"""The fixture's implementation for simulated clusters, which run in virtual time and are reproducible by seed."""

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from itertools import count
from math import inf
from random import Random
from threading import Event
from typing import NoReturn

from kvbus.client import Client
from kvbus.client.api.operation import Operation
from kvbus.client.api.turn import Turn
from kvbus.client.settings import ClientSettings
from kvbus.client.transport.simulation import SimulatedUrl, Simulation, resolve_url, simulated_urls
from kvbus.client.url import SIMULATION
from kvbus.config.data_centres import Sites
from kvbus.core.faults.link_rules import PARTITION
from kvbus.core.faults.partition_spec import LinkDirection
from kvbus.core.keyspace import DEFAULT_KEYSPACE, Keyspace
from kvbus.core.quorum import mask_of
from kvbus.errors import ConfigError
from kvbus.sim.client import BlockingShell, ClientShell
from kvbus.sim.disk import MemoryDisk
from kvbus.sim.network import BadLine
from kvbus.sim.world import World
from kvbus.testing.convergence import digests_converged
from kvbus.testing.harness.cluster import Cluster, Fault, LinkFault
from kvbus.testing.harness.journal import FAULT, Journal
from kvbus.testing.harness.random_faults import LOST_REPLY, Script, Traffic, faults_on_requests
from kvbus.testing.harness.virtual_time import DEFAULT_LIMIT_SECONDS, VirtualTime

_POLL_SECONDS = 0.05
_START_SECONDS = 30.0
_NO_SOCKETS = (
    "the simulated cluster has no sockets; code that opens its own connections needs a real cluster: "
    'mark the test with kvbus(mode="real"), or run pytest with --kvbus-mode real'
)
_numbers = count(1)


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

    _fault_kinds = (LOST_REPLY, *Cluster._fault_kinds)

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
        self._url_query = f"{SIMULATION}{next(_numbers)}"
        self._lines: dict[LinkDirection, BadLine] = {}
        self._images: dict[str, MemoryDisk] = {}
        sites = nodes if isinstance(nodes, Sites) else None
        size = nodes if isinstance(nodes, int) else len(nodes.dcs)
        delay = delay_ms / 2000
        self.world = World(size, seed=seed, keyspaces=keyspaces, grows=True, sites=sites, site_delay=delay)
        self.journal = Journal(self.now, self._has_fault)
        self.virtual_time = VirtualTime(self.world.timeline, seed, time_limit_s, clocks, self.journal)
        super().__init__(self.world.names)
        self._lock, self._traffic = self.virtual_time.lock, Traffic(self.journal)
        self._fault_rng, self._client_numbers = Random(f"faults {seed}"), count(1)
        self._noted_link_faults = ""
        self.world.on_event = self._note_event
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

    def url(self, name: str | None = None, *, keyspace: str = DEFAULT_KEYSPACE) -> str:
        """Return a URL for which ``from_url`` opens a simulated client. See :meth:`Cluster.url`."""
        if name is not None:
            self._check(name)
        url = f"kvbus://{name or ','.join(self.names)}/{keyspace}{self._url_query}"
        simulated_urls[url] = SimulatedUrl(
            keyspace, partial(self._connect, name), partial(self._connect_blocking, name)
        )
        return url

    def client(self, name: str | None = None, *, keyspace: str = DEFAULT_KEYSPACE, deadline_ms: int = 5000) -> Client:
        """Open a blocking client that runs in virtual time. See :meth:`Cluster.client`."""
        # A test may have patched ``from_url`` to call this method.
        defaults = vars(ClientSettings(deadline_ms=deadline_ms))
        addresses, settings = resolve_url(self.url(name, keyspace=keyspace), defaults)
        return Client(addresses, **settings.arguments())

    def lose_next_reply(self) -> None:
        """Lose the reply to the next write that succeeds. See :meth:`Cluster.lose_next_reply`."""
        self._traffic.replies_to_lose += 1

    def kill(self, name: str) -> None:
        """Crash a node as SIGKILL does. Use ``world.lose_power`` to lose unsynced writes as well."""
        with self._controlling(name):
            self.world.kill(name)

    def stop(self, name: str) -> None:
        """Shut a node down cleanly, and wait until it has exited."""
        with self._controlling(name):
            self.world.stop(name)
        self._wait(lambda: f"{name} did not stop" if self.is_up(name) else "", 10.0)

    def start(self, name: str) -> None:
        """Start a node that was killed or stopped."""
        with self._controlling(name):
            self.world.start(name)
            self._mark_faulty_peers()

    def snapshot(self, name: str) -> None:
        """Take an image of a node's whole disk. See :meth:`Cluster.snapshot`."""
        with self._controlling(name):
            self._images[name] = self.world.take_image(name)

    def roll_back(self, name: str) -> None:
        """Return a node's disk to its last snapshot, and start the node. See :meth:`Cluster.roll_back`."""
        with self._controlling(name):
            if name not in self._images:
                raise ConfigError(f"{name} has no snapshot; call snapshot({name!r}) first")
            self.world.roll_back(name, self._images[name])
            self._mark_faulty_peers()

    def is_up(self, name: str) -> bool:
        """Return whether a node's process exists, even if it is paused."""
        self._check(name)
        return self.world.processes[name].is_up

    def resume(self, name: str) -> None:
        """Resume a paused or hung node."""
        with self._lock:
            self.world.resume(name)

    def sleep(self, seconds: float) -> None:
        """Advance the virtual time."""
        if not 0 <= seconds < inf:
            raise ValueError(f"sleep takes a number of seconds, not {seconds}")
        self.virtual_time.run(seconds)

    def now(self) -> float:
        """Return the virtual time, in seconds."""
        return self.world.timeline.now

    def close(self) -> None:
        """Withdraw the cluster's URLs. A simulated cluster holds no external resources."""
        self.virtual_time.is_closed = True
        for url in [url for url in simulated_urls if url.endswith(self._url_query)]:
            del simulated_urls[url]

    def _connect(self, name: str | None, settings: ClientSettings) -> Simulation:
        shell = self._open_shell(name, settings)
        rng = Random(self.world.rng.getrandbits(64))
        return Simulation(
            _ShellTransport(shell, self.virtual_time), self.now, rng, self.virtual_time.claim_running_loop
        )

    def _connect_blocking(self, name: str | None, settings: ClientSettings) -> BlockingShell:
        blocking = _SharedShell(self._open_shell(name, settings), partial(self.virtual_time.run, inf), self._lock)
        self._opened.append(blocking)
        return blocking

    def _open_shell(self, name: str | None, settings: ClientSettings) -> ClientShell:
        with self._lock:
            if name is None:
                shell = self.world.attach_client(self.names, settings, None)
            else:
                shell = self.world.attach_client([name], replace(settings, routing="direct"), name)
        client = f"client {next(self._client_numbers)}{f' at {name}' if name else ''}"
        self.journal.watch(shell.machine, client)
        shell.on_request = partial(self._traffic.on_request, client)
        shell.loses_reply = partial(self._traffic.loses_reply, client)
        return shell

    def _random_script(self, kinds: Sequence[str]) -> Script:
        return faults_on_requests(self._node_fault, self.names, kinds, self._fault_rng, self._traffic)

    def _end_faults(self) -> None:
        self._traffic.replies_to_lose = 0
        super()._end_faults()

    def _join(self) -> str:
        name = f"n{len(self.world.names) + 1}"
        with self._lock:
            self.world.join(name)
        self._wait(lambda: "" if name in self.world.processes else f"{name} is not a member yet", _START_SECONDS)
        return name

    def _remove_node(self, name: str) -> None:
        self.stop(name)

    def _dcs(self) -> Mapping[str, str]:
        return self.world.dcs()

    def _apply(self, fault: LinkFault) -> None:
        directions, rule = fault
        with self._lock:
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

    def _reapply_link_faults(self) -> None:
        with self._lock:
            self.world.heal()
            self._lines.clear()
            self._mark_faulty_peers()
            for fault in self._link_faults.values():
                self._apply(fault)
            self._note_link_faults()

    def _play(self, script: Script) -> Fault:
        def step() -> None:
            with self._lock:
                if (seconds := next(script, None)) is not None:
                    self.world.timeline.at(self.now() + seconds, step)

        def stop() -> None:
            with self._lock:
                script.close()

        step()
        return Fault(stop)

    def _has_fault(self) -> bool:
        processes = [self.world.processes[name] for name in self.names]
        return bool(self._link_faults) or any(each.is_hung or not each.is_up for each in processes)

    def _note_event(self, name: str, event: str) -> None:
        if name != "network":
            self.journal.note(FAULT, f"{name} {event}")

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

    def _controlling(self, name: str) -> AbstractContextManager[object]:
        """Check a node's name, and return the lock that keeps other threads out of the simulator."""
        self._check(name)
        return self._lock

    def _pause(self, name: str) -> None:
        with self._controlling(name):
            self.world.pause(name)

    def _hang(self, name: str) -> None:
        with self._controlling(name):
            self.world.hang(name)

    def _describe_down_links(self) -> str:
        with self._lock:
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
        with self._lock:
            return self.world.processes[name].node.stats()

    def _describe_divergence(self) -> str:
        keyspaces = self.world.processes[self.names[0]].config.keyspaces
        verdicts = (digests_converged(self.world.digests(name)) for name in keyspaces)
        with self._lock:
            return next((verdict.reason for verdict in verdicts if verdict.ok is False), "")


class _SharedShell(BlockingShell):
    """The transport of a simulated ``Client``, which threads may share."""

    def _wait(self, operations: Sequence[Operation]) -> None:
        """Wait for a turn in real time first, because virtual time would run out while the turn's holder computes."""
        if operations and isinstance(turn := operations[0], Turn):
            settled = Event()
            turn.on_settled = settled.set
            self._pass_time(lambda: turn.on_ended is not None or turn.outcome is not None)
            if turn.outcome is None:
                settled.wait(turn.params.deadline_ms / 1000)
        super()._wait(operations)


class _ShellTransport:
    """The transport of a simulated ``AsyncClient``. The shell sends, receives and expires requests by itself."""

    def __init__(self, shell: ClientShell, clock: VirtualTime) -> None:
        self.machine, self._shell, self._clock = shell.machine, shell, clock

    def reconcile(self) -> None:
        """Claim the loop again, because it returns to real time after each test, and the client may live longer."""
        if self._clock.is_closed and not self._clock.is_in_use:
            self.machine.close()
        elif self.machine.busy:
            self._clock.claim_running_loop()

    def transmit(self) -> tuple[()]:
        with self._clock.lock:
            self._shell.wake()
        return ()

    def poll_timeout(self) -> float:
        return _POLL_SECONDS

    def close(self) -> None:
        with self._clock.lock:
            self._shell.close()
