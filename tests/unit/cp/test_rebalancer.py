"""The rebalancer starts a moved Raft replica, which ends the move and lets the source delete its data."""

from dataclasses import replace

from kvbus.consensus.messages import Output
from kvbus.core.tick import Effects
from kvbus.core.topology.document import Move
from kvbus_modes.cp.rebalancing.frames import FINAL, Entries
from tests.unit.node.bare_node import node

TARGET, SOURCE = 0, 1


def test_new_topology_does_not_end_a_move_before_the_replica_is_durable():
    machine = node("cp")
    topology, rebalancer = machine.topology, machine.modes["cp"]._replicas.rebalancer
    group = topology.owners.index((SOURCE,))
    owners = tuple((TARGET,) if partition == group else row for partition, row in enumerate(topology.state.owners))
    topology.update(replace(topology.state.next(), owners=owners, moves={group: Move(TARGET, SOURCE, 2)}))
    machine.links.set(SOURCE, True)
    rebalancer.apply_topology(0.0, Output())
    rebalancer.poll(0.0, Output(), Effects())
    rebalancer.target.handle_response(SOURCE, group, Entries(0, 0, 5, 2, FINAL, [], []).encode(), 0.0, Effects())
    rebalancer.poll(0.0, Output(), Effects())

    topology.update(topology.state.next())
    rebalancer.apply_topology(0.0, Output())
    assert not rebalancer.has_taken(group)

    machine.engine.commit()
    rebalancer.poll(0.0, Output(), Effects())
    assert rebalancer.has_taken(group)
