"""``kvbus ring``: partition ownership and its balance across the nodes."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import cast

from kvbus.cli.cluster_options import FROM_ENVIRONMENT, ClusterOptions
from kvbus.cli.connection import NodeView, connected, moving_replicas
from kvbus.cli.options import OutputOption
from kvbus.cli.output import Output, console, print_json, report_errors, say, table
from kvbus.core.placement.table import LoadBound, PlacedNode, load_bounds

_BAR = 16
_GAP = "   "
_ROOM = "░"
_HIDDEN_IF_UNIFORM = ("dc", "rack", "weight")
"""Columns that are hidden when all nodes have the same value."""
_EXPLAINED = ("fair share", "at most", "first owner of")


def ring(cluster: ClusterOptions = FROM_ENVIRONMENT, output: OutputOption = Output.TABLE) -> None:
    """Show each partition's replicas in order of preference, and the number of replicas on each node."""
    with report_errors(output), connected(cluster) as connection:
        nodes, owners = connection.nodes, connection.topology["owners"]
        loads = _loads(nodes, owners)
        epoch = connection.topology["epoch"]
        groups = connection.topology.get("raft_groups", {})
        counts = moves(nodes, moving_replicas(connection.topology))
    names = [[nodes[index].name for index in row] for row in owners]
    if output is Output.JSON:
        shared = {"raft_groups": groups} if groups else {}
        moving = [{"from": source, "to": target, "replicas": count} for (source, target), count in counts.items()]
        print_json(
            {"epoch": epoch, "partitions": len(owners), "nodes": loads, "owners": names, "moving": moving, **shared}
        )
        return
    say(f"{len(owners)} partitions with {len(owners[0])} replicas each, topology epoch {epoch}\n")
    _draw(loads)
    if counts:
        say(f"\n{sum(counts.values())} of {sum(map(len, owners))} replicas are still to move:")
        for line in move_lines(counts):
            say(line)
    say("\npartition: replicas in order of preference\n")
    for line in ring_lines(names, console().width):
        say(line)
    for keyspace, count in groups.items():
        run = len(owners) // count
        say(f"\n{keyspace} (CP): {count} Raft groups of {run} partitions each, placed like their first partition")


def moves(nodes: Sequence[NodeView], moving: Sequence[tuple[int, int | None, int]]) -> dict[tuple[str, str], int]:
    """Count the moving replicas by (source, target). The source is "" for an additional replica."""
    pairs = [("" if source is None else nodes[source].name, nodes[target].name) for _, source, target in moving]
    return dict(sorted(Counter(pairs).items()))


def move_lines(counts: Mapping[tuple[str, str], int]) -> list[str]:
    """Format the result of :func:`moves` for display."""
    return [f"  {source or 'new replicas'} → {target}: {count}" for (source, target), count in counts.items()]


def _loads(nodes: Sequence[NodeView], owners: Sequence[Sequence[int]]) -> list[dict[str, object]]:
    replica_counts = Counter(index for row in owners for index in row)
    first = Counter(row[0] for row in owners if row)
    current = [(index, node) for index, node in enumerate(nodes) if not node.is_gone]
    members = [
        PlacedNode(name=node.name, dc=node.dc, rack=node.rack, weight=node.weight)
        for _, node in current
        if not (node.is_witness or node.is_leaving)
    ]
    bounds = load_bounds(members, partitions=len(owners), replicas=replicas_of(nodes, owners))
    idle = LoadBound(0.0, 0.0, 0)
    return [
        {
            "name": node.name,
            "dc": node.dc,
            "rack": node.rack,
            "weight": node.weight,
            "replicas": replica_counts[index],
            "first": first[index],
            "share": round(bounds.get(node.name, idle).ruled_share, 2),
            "bound": bounds.get(node.name, idle).bound,
        }
        for index, node in current
    ]


def replicas_of(nodes: Sequence[NodeView], owners: Sequence[Sequence[int]]) -> int | dict[str, int]:
    """Return the replication factor.

    If every partition has the same number of replicas in each of several data centres, return these numbers by name.
    """
    counts = [Counter(nodes[index].dc for index in row) for row in owners]
    if len(counts[0]) > 1 and all(count == counts[0] for count in counts):
        return dict(counts[0])
    return len(owners[0])


def ring_lines(owners: Sequence[Sequence[str]], width: int) -> list[str]:
    """Arrange the partitions in columns that fit in ``width`` characters and read from top to bottom."""
    digits = len(str(len(owners) - 1))
    name_width = max(len(name) for row in owners for name in row)
    cells = [
        f"{number:>{digits}}: " + " ".join(f"{name:<{name_width}}" for name in row) for number, row in enumerate(owners)
    ]
    cell_width = max(map(len, cells))
    columns = max(1, min((width + len(_GAP)) // (cell_width + len(_GAP)), len(cells)))
    height = -(-len(cells) // columns)
    return [_GAP.join(f"{cell:<{cell_width}}" for cell in cells[line::height]).rstrip() for line in range(height)]


def _draw(loads: Sequence[Mapping[str, object]]) -> None:
    """Print the load of each node except witnesses. Show location and weight only if they differ between nodes."""
    headings = ["node", *_HIDDEN_IF_UNIFORM, "replicas", *_EXPLAINED, "load"]
    holders = [load for load in loads if load["replicas"] or load["bound"]]
    fullest = max(cast("int", load[count]) for load in holders for count in ("bound", "replicas"))
    rows = [_row(load, fullest) for load in holders]
    columns = [
        i
        for i, heading in enumerate(headings)
        if heading not in _HIDDEN_IF_UNIFORM or len({row[i] for row in rows}) > 1
    ]
    table([headings[i] for i in columns], [[row[i] for i in columns] for row in rows], wrapped=_EXPLAINED)
    if any(_ROOM in row[-1] for row in rows):
        say(f"\n{_ROOM} shows room for more replicas, up to the node's limit")


def _row(load: Mapping[str, object], fullest: int) -> list[str]:
    replicas, bound = cast("int", load["replicas"]), cast("int", load["bound"])
    filled = round(_BAR * replicas / fullest)
    room = max(0, round(_BAR * bound / fullest) - filled)
    return [
        str(load["name"]),
        str(load["dc"]),
        str(load["rack"]),
        str(load["weight"]),
        str(replicas),
        str(load["share"]),
        str(bound),
        str(load["first"]),
        "█" * filled + _ROOM * room,
    ]
