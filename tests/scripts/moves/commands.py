"""The commands of the scripts about rebalancing, which drive a simulated cluster with one CP partition."""

from kvbus.core.keyspace import Keyspace
from kvbus.errors import ClientError
from kvbus.torture.checks.raft_invariants import raft_groups_of
from tests.sim.support.rebalancing import wait_for
from tests.sim.support.worlds import settled_world

SETTLE_SECONDS = 6.0
"""The time that passes after a fault, which is enough for an election."""


class Commands:
    def cluster(self, size):
        """Start nodes with three replicas of the partition."""
        keyspaces = {"default": Keyspace(name="default", mode="cp", n=3)}
        self._world = settled_world(int(size), partitions=1, keyspaces=keyspaces, run_seconds=2.0)

    def leave(self, node):
        """Decommission a node, and stop at the moment at which it learns that it no longer owns the partition."""
        process = self._world.processes[node]
        self._world.change_members("admin.leave", {"name": node})
        wait_for(self._world, lambda: process.index not in process.topology.owners[0])

    def cut(self, node, other):
        """Drop all messages between two nodes."""
        self._world.cut([(node, other), (other, node)])
        self._world.timeline.run(SETTLE_SECONDS)

    def heal(self):
        self._world.heal()
        self._world.timeline.run(SETTLE_SECONDS)

    def crash(self, node):
        self._world.kill(node)
        self._world.timeline.run(SETTLE_SECONDS)

    def put(self, node, key, value):
        try:
            self._world.client(node, deadline_ms=1000).put(key, value)
        except ClientError:
            print("not acknowledged")
        else:
            print("ok")

    def get(self, node, key):
        print(self._world.client(node).get(key).value.decode())

    def replicas(self):
        """Show the owners in the newest topology, and the part that each node takes in the Raft group."""
        print("owners:", *sorted(self._world.owners("default", b"")))
        for name, process in self._world.processes.items():
            group = raft_groups_of(process).get(0) if process.is_up else None
            role = "no active replica" if group is None else "learner" if group.log.learner_generation else "voter"
            print(f"{name}: {role if process.is_up else 'down'}")
