"""The edits that an operator may make to the ``[keyspaces]`` of a member's configuration file."""

from __future__ import annotations

from dataclasses import replace

from kvbus.sim.world import World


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
