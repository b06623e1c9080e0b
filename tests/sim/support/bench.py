"""A test bench of complete nodes in virtual time, in which the test controls all links, ticks and messages.

:class:`kvbus.sim.world.World` models the behaviour of real networks and processes. This bench does not: a link stays up
until the test takes it down, and a silent link can stay silent indefinitely.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from hashlib import sha256
from itertools import count
from math import inf
from random import Random
from typing import Any
from unittest.mock import patch

from kvbus.cluster.clock import ClusterClock
from kvbus.config.loader import Listen, NodeConfig
from kvbus.core.keyspace import Keyspace
from kvbus.core.metrics import Metrics
from kvbus.core.placement.ring import key_hash, partition_of
from kvbus.core.request import Call, ClientOrigin
from kvbus.core.tick import Effects, Tick
from kvbus.core.topology import Member, Topology
from kvbus.core.topology.features import FEATURES
from kvbus.errors import ReadOnly
from kvbus.identity.node_file import NodeIdentity
from kvbus.node.assembly import assemble
from kvbus.node.machine import Node
from kvbus.plugins import engine_plugin, mode_plugin
from kvbus.ports.engine import Engine, EngineSettings
from kvbus.ports.mode import Limits, ModePlugin
from kvbus.sim.disk import MemoryDisk
from kvbus.sim.timeline import Timeline
from kvbus.wire.cbor import decode_map, dumps
from kvbus.wire.client_replies import encode_reply
from kvbus.wire.client_requests import RequestParser
from tests.sim.support.network import Network
from tests.workers import NO_WORKER

Reply = dict[str, Any]
COMMIT_SECONDS, WALL_MS = 0.0003, 1_700_000_000_000


class _OwnClock(ClusterClock):
    """The test controls all messages, so a node trusts its own clock and probes no peer."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.is_confirmed = True

    def query(self, *_: Any) -> bool:
        return False


class Bench:
    """Nodes 0, 1, …, which are named ``n1``, ``n2``, …. The seed and the requests determine the whole run.

    ``down`` holds the nodes that are switched off. ``on_reply`` is called for each reply when it is sent. ``digest``
    hashes every effect of every step.
    """

    def __init__(self, nodes: int = 3, *, seed: int = 0, replicas: int = 3, plugin: ModePlugin | None = None,
                 limits: Limits | None = None, partitions: int = 16,
                 **keyspace: Any) -> None:  # fmt: skip
        self.rng, self.time, self.digest = Random(seed), Timeline(), sha256()
        self.network = Network(self.time, self.rng, self.deliver)
        self.plugin, self.limits = plugin or mode_plugin("ap"), limits or Limits()
        self.keyspace = Keyspace(name="default", mode=self.plugin.name, n=min(replicas, nodes), **keyspace)
        members = [Member(name=f"n{i + 1}", client="", peer="", gossip="") for i in range(nodes)]
        self.topology = Topology.first(
            members=members, partitions=partitions, replicas=self.keyspace.n, raft_groups=max(1, partitions // 2)
        )
        self._config = NodeConfig(
            name="", data_dir="", listen=Listen(client="", peer="", gossip="", http=""), cluster="sim",
            partitions=partitions, replicas=self.keyspace.n, members=tuple(members), limits=self.limits,
            keyspaces={"default": self.keyspace},
        )  # fmt: skip
        self.down: dict[int, None] = dict.fromkeys(range(nodes))
        self.disks, self.starts = [MemoryDisk() for _ in range(nodes)], [0] * nodes
        self.engines: dict[int, Engine] = {}
        self.nodes: dict[int, Node] = {}
        self.replies: dict[int, Reply] = {}
        self.replied_at: dict[int, float] = {}
        self.on_reply: Callable[[Reply], object] = lambda reply: None
        self._request_parsers: dict[int, RequestParser] = {}
        self._wake: dict[int, float] = {}
        self._ids, self._clients = count(1), count(1)
        for i in range(nodes):
            self.start(i)

    def start(self, i: int) -> None:
        """Start node ``i`` from its disk and connect it to all running nodes."""
        self.starts[i] += 1
        engine = self.engines[i] = engine_plugin("memory")(
            self.disks[i], EngineSettings(), worker=NO_WORKER, clock=float
        )
        config = replace(self._config, name=f"n{i + 1}")
        identity = NodeIdentity(cluster="sim", name=config.name, layout="", node_id="", incarnation=self.starts[i])
        with patch("kvbus.node.assembly.ClusterClock", _OwnClock):
            built = assemble(config, self.topology, identity, engine, Metrics(), find_mode=lambda name: self.plugin)
        # These nodes exchange no hellos.
        built.handshake.features.update(
            {each.name: tuple(FEATURES) for each in config.members if each.name != config.name}
        )
        self.nodes[i], self._request_parsers[i] = built.node, built.request_queue.parser
        del self.down[i]
        for j in self.nodes:
            if j != i and j not in self.down:
                self.network.set_link(i, j, True)

    def crash(self, i: int) -> None:
        """Switch node ``i`` off. Any part of its unsynced data may be lost, and its peers lose their links to it."""
        self.down[i] = None
        self.disks[i] = self.disks[i].crash(self.rng)
        for j in self.nodes:
            if j not in self.down:
                self.network.set_link(i, j, False)

    def send(self, i: int, op: str, **fields: Any) -> int:
        """Send a client request to node ``i`` and return the request id."""
        return self.send_together(i, [{"op": op, **fields}])[0]

    def send_together(self, i: int, requests: list[dict[str, Any]], client: bytes = b"") -> list[int]:
        """Send requests that arrive in one tick, and return their ids.

        If ``client`` is empty, each request comes from a different client.
        """
        ids = [next(self._ids) for _ in requests]
        bodies = [dumps({"id": number, **fields}) for number, fields in zip(ids, requests, strict=True)]
        self.time.at(
            self.time.now + 0.0001, lambda: self.deliver(i, lambda tick: self._take_in(i, bodies, client, tick))
        )
        return ids

    def owners(self, key: bytes) -> list[int]:
        """Return the nodes that own ``key``, in preference order."""
        return list(self.topology.owners[partition_of(key_hash("default", key), self.topology.shift)])

    def first_owner(self, key: bytes) -> int:
        """Return the node to which a topology-aware client sends a request for ``key``."""
        return self.owners(key)[0]

    def ask(self, i: int, op: str, **fields: Any) -> Reply:
        """Send a request, advance time until the reply arrives, and return the reply."""
        request = self.send(i, op, **fields)
        self.time.run(60.0, until=lambda: request in self.replies)
        return self.replies[request]

    def deliver(self, i: int, fill: Callable[[Tick], object]) -> None:
        """If node ``i`` is up, step it with a tick that ``fill`` populates, and perform the effects."""
        if i in self.down:
            return
        tick, out = Tick(self.time.now, WALL_MS + int(self.time.now * 1000)), Effects()
        fill(tick)
        self.nodes[i].step(tick, out)
        self._hash(i, tick.now, out)
        for call in out.replies:
            self._answer(i, call)
        for peer, frames in out.peer_frames.items():
            self.network.post((i, peer), list(frames))
        for topic, frame in out.published:
            self.network.publish((i, self.topology.index[topic.decode()]), frame)
        if out.commit:
            self.time.at(tick.now + COMMIT_SECONDS, partial(self.deliver, i, partial(self._commit, i, self.starts[i])))
        if out.wake_at is not None and out.wake_at < self._wake.get(i, inf):
            self._wake[i] = out.wake_at
            self.time.at(out.wake_at, partial(self._woken, i, out.wake_at))

    def _woken(self, i: int, due: float) -> None:
        if self._wake.get(i) == due:
            del self._wake[i]
            self.deliver(i, lambda tick: None)

    def _hash(self, i: int, now: float, out: Effects) -> None:
        sizes = {peer: [len(frame) for frame in frames] for peer, frames in out.peer_frames.items()}
        self.digest.update(repr((i, now, sizes, out.commit, out.wake_at, out.traces)).encode())
        # Hash the raw frames, because the repr of large frames would dominate the run time.
        for frames in (*out.peer_frames.values(), *out.published):
            for frame in frames:
                self.digest.update(frame)

    def _take_in(self, i: int, bodies: list[bytes], client: bytes, tick: Tick) -> None:
        self._request_parsers[i].now = tick.now
        for body in bodies:
            self._request_parsers[i].add(ClientOrigin(client or b"%d" % next(self._clients), False), body)
        for refused in self._request_parsers[i].drain_into(tick):
            self._answer(i, refused)

    def _commit(self, i: int, start: int, tick: Tick) -> None:
        if start != self.starts[i]:
            return
        try:
            self.engines[i].commit()
        except ReadOnly:
            tick.append_failed = True
        tick.persisted = self.engines[i].durable_lsn

    def _answer(self, i: int, call: Call) -> None:
        body = encode_reply(call, self.limits.reply_bytes)
        self.nodes[i].metrics.record_reply(call, len(body), self.time.now)
        self.digest.update(body)
        reply: Reply = decode_map(body)
        assert reply["id"] not in self.replies, "a call was answered twice"
        self.replies[reply["id"]], self.replied_at[reply["id"]] = reply, self.time.now
        self.on_reply(reply)


def cut_off(world: Bench, node: int, is_up: bool) -> None:
    for other in range(len(world.nodes)):
        if other != node:
            world.network.set_link(node, other, is_up)
