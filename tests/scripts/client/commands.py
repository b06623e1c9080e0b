"""The commands of the client scripts, which drive one routing client against a simulated cluster of three nodes.

Every node is a replica of every key, and the client prefers n1. The output shows the caller's requests, the nodes'
refusals and each outcome. It omits the client's own traffic, such as pings.
"""

from itertools import count
from math import inf
from unittest.mock import patch

from kvbus.client.api.options import default_params
from kvbus.core.keyspace import Keyspace
from kvbus.errors import ClientError
from kvbus.sim.network import BadLine
from kvbus.sim.world import address_of
from kvbus.torture.checks.raft_invariants import raft_groups_of
from kvbus.torture.workloads.script import ScriptOperation
from kvbus.wire.cbor import decode_map
from tests.sim.support.worlds import settled_world

CLIENT_SIDE = -2
"""The network endpoint that stands for the client in the faults of links."""
PUT_INTERVAL_SECONDS = 0.25


class Commands:
    def __init__(self):
        self._keys, self._in_flight = count(), []
        # The node that has received each of the caller's requests, by request id.
        self._receivers = {}

    def cluster(self, mode):
        """Start the nodes with one keyspace, and connect the client."""
        keyspaces = {"default": Keyspace(name="default", mode=mode)}
        self._world = world = settled_world(3, partitions=4, raft_groups=4, keyspaces=keyspaces, run_seconds=1)
        # This number decides which replica a client prefers.
        with patch.object(world.rng, "getrandbits", return_value=0):
            self._shell = world.open_shell(routing="topology")
        world.network.colocate(self._shell.end, CLIENT_SIDE)
        self.work(1)
        self._shell.on_request, self._shell.loses_reply = self._show_request, self._show_refusal

    def wait(self, seconds):
        self._world.timeline.run(float(seconds))

    def work(self, seconds):
        """Let time pass while the client writes other keys, without showing those requests."""
        for _ in range(round(float(seconds) / PUT_INTERVAL_SECONDS)):
            self._submit("put", f"other-{next(self._keys)}", lambda outcome: None)
            self.wait(PUT_INTERVAL_SECONDS)

    def begin(self, kind, key):
        """Send a put or a get, and return while it is on its way."""

        def show(outcome):
            self._in_flight.remove(key)
            print(f"{kind} {key}: {describe(outcome)}")

        self._in_flight.append(key)
        self._submit(kind, key, show)
        self.wait(0)

    def put(self, key):
        self.begin("put", key)
        self._world.timeline.run(inf, until=lambda: key not in self._in_flight)

    def ranks(self):
        """Show the client's reasons to avoid each node, with the worst one first."""
        links, now = self._shell.machine.links, self._world.timeline.now
        for name in self._world.names:
            reasons = sorted(links.rank(address_of(name), now), reverse=True)
            state = " ".join(reason.name for reason in reasons) or "healthy"
            print(f"{name}: {state if links.is_up(address_of(name)) else 'no connection'}")

    def reports(self, *nodes):
        """Show what the given nodes have last reported to the client about their peers."""
        for name in nodes:
            report = self._shell.machine.links.nodes[address_of(name)].report._asdict()
            lists = [f"{field}={','.join(names)}" for field, names in report.items() if names and type(names) is list]
            print(f"{name} reports {' '.join(lists) or 'nothing'}")

    def leader(self, key):
        """Show the leader of a key's Raft group."""
        group = self._world.partition_of("default", key.encode())
        running = {name: process for name, process in self._world.processes.items() if process.is_up}
        print(*(name for name, process in running.items() if raft_groups_of(process)[group].leader_state))

    def kill(self, node):
        self._world.kill(node)

    def stop(self, node):
        """Begin a graceful stop."""
        self._world.stop(node)

    def start(self, node):
        self._world.start(node)

    def hang(self, node):
        """Block a node's event loop. Its connections stay open."""
        self._world.hang(node)

    def resume(self, node):
        self._world.resume(node)

    def isolate(self, node):
        """Cut a node off from its peers, but not from the client."""
        self._world.network.cut(self._ways(node, "peers"))

    def delay(self, node, seconds, to):
        """Delay the messages between a node and its ``peers`` or the ``client``, in each direction."""
        self._world.network.rule(self._ways(node, to), BadLine(delay=float(seconds)))

    def heal(self):
        self._world.heal()

    def fill_disk(self, node):
        disk = self._world.processes[node].disk
        disk.capacity_bytes = sum(len(file.data) for file in disk.files.values())

    def _ways(self, node, to):
        peers = {name: process.index for name, process in self._world.processes.items()}
        me = peers.pop(node)
        ends = {"peers": peers.values(), "client": [CLIENT_SIDE]}[to]
        return [way for end in ends for way in ((me, end), (end, me))]

    def _submit(self, kind, key, on_outcome):
        value = b"v" if kind == "put" else None
        operation = ScriptOperation(kind, default_params("default", 5000), key.encode(), value)
        operation.resume = on_outcome
        self._shell.submit(operation)

    def _show_request(self, address, body):
        request = decode_map(body)
        if (key := request.get("key")) and not key.startswith(b"other-"):
            node = self._receivers[request["id"]] = address.removeprefix(address_of(""))
            print(f"client -> {node} {request['op']} {key.decode()}")

    def _show_refusal(self, body):
        reply = decode_map(body)
        if not reply["ok"] and reply["id"] in self._receivers:
            print(f"{self._receivers[reply['id']]} -> client {reply['error']['code']}")


def describe(outcome):
    if isinstance(outcome, ClientError):
        return f"{outcome.code}, {'not applied' if outcome.definite else 'outcome unknown'}"
    return "ok, degraded" if getattr(outcome, "degraded", False) else "ok"
