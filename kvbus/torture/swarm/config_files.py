"""The edits that an operator may make to a member's configuration file."""

from collections.abc import Sequence
from dataclasses import replace

from kvbus.core.topology import Member
from kvbus.sim.world import World


def list_members(world: World, name: str, members: Sequence[Member]) -> None:
    """Make a node's file list ``members`` in ``initial_members`` and omit ``join``, as for an adoption elsewhere."""
    process = world.processes[name]
    process.config = replace(process.config, members=tuple(members), join=())
    world.log_event(name, f"has a file with the members {', '.join(each.name for each in members)}")


def edit_file(world: World, name: str, *, omits_stored: bool) -> None:
    """Make a node's file describe the cluster's current keyspaces, from the node's next start.

    With ``omits_stored``, the file keeps only the keyspaces that the topology does not define, if there are any.
    """
    process, document = world.processes[name], world.topology.state
    current = document.keyspaces_with(process.config.keyspaces).values()
    required = [each for each in current if each not in document.keyspaces]
    listed = required if omits_stored and required else current
    keyspaces = {each.name: replace(each, generation=0, rev_base=0) for each in listed}
    process.config = replace(process.config, keyspaces=keyspaces)
    world.log_event(name, f"has a file with the keyspaces {', '.join(keyspaces)}")
