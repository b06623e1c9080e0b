"""Step 5 of the demo: AP and CP keyspaces during a network partition, and convergence after it heals."""

from collections.abc import Mapping
from contextlib import ExitStack
from functools import partial
from time import perf_counter

from rich.console import Console
from rich.padding import Padding
from rich.table import Table

from kvbus.cli.demo import cart
from kvbus.cli.demo.availability import KEYSPACES, AvailabilityTable, describe_outcome
from kvbus.cli.demo.results import Measurement, check, check_within, timed
from kvbus.client import Client
from kvbus.core.faults.partition_spec import parse_partition
from kvbus.local.launch import link_states, readiness
from kvbus.local.temporary import TemporaryCluster

SIDES = "n1 | n2,n3"
_KEY = b"cart-in-a-cut"
_TIMEOUT_SECONDS = 15.0


def run(cluster: TemporaryCluster, console: Console, availability: AvailabilityTable) -> list[Measurement]:
    """Isolate n1, send requests to both sides in both modes, and heal the network partition.

    Afterwards, the AP keyspace has the writes of both sides, and the CP keyspace has only the majority's write.
    """
    console.print(f"[bold]5  Partition the network[/]  {SIDES}\n")
    with cluster.client("n1") as client:
        cart.create(client)
    started_at = perf_counter()
    cluster.cut(parse_partition(SIDES, list(cluster.nodes)))
    with ExitStack() as clients:
        minority, majority = (
            {mode: clients.enter_context(cluster.client(node, keyspace=name)) for mode, name in KEYSPACES.items()}
            for node in ("n1", "n2")
        )
        first = timed(lambda: minority["AP"].put(_KEY, b"beer"))
        wait_for_links(cluster, "down")
        noticed = perf_counter() - started_at
        _probe_both_sides(console, minority, majority, availability)
        cart.change_on_both_sides(minority["AP"], majority["AP"])
        started_at = perf_counter()
        cluster.heal()
        wait_for_links(cluster, "up")
        healed = perf_counter() - started_at
        check_within(_TIMEOUT_SECONDS, partial(_has_converged, cluster), "all replicas converge")
        equal = perf_counter() - started_at
        siblings = minority["AP"].get(_KEY, r=1)
        check(sorted(siblings.values) == [b"crisps", b"wine"], "each node has both sides' writes")
        merged = minority["AP"].put(_KEY, b", ".join(sorted(siblings.values)), ctx=siblings.ctx, cl="all")
        check(not merged.degraded, "the merged value is on all three replicas")
        check(majority["AP"].get(_KEY).values == [b"crisps, wine"], "the other side also reads the merged value")
        check(minority["CP"].get(_KEY).values == [b"crisps"], "n1 has the majority's history")
    console.print(f"   Healed: all replicas converged after {equal:.1f} s, without any read repair.")
    console.print("   AP: every node has the siblings [cyan]crisps[/] and [cyan]wine[/]; one put resolves them")
    with cluster.client("n1") as client:
        cart.show_merged(client, console)
    console.print("   CP: every node has [cyan]crisps[/]; the minority's write was rejected\n")
    availability.show(console)
    return [
        Measurement("first put on the minority side, before detection", f"{first:.2f} s"),
        Measurement("network partition detected after", f"{noticed:.1f} s"),
        Measurement("links restored after healing", f"{healed:.1f} s"),
        Measurement("replicas converged after healing", f"{equal:.1f} s"),
    ]


def _probe_both_sides(
    console: Console, minority: Mapping[str, Client], majority: Mapping[str, Client], availability: AvailabilityTable
) -> None:
    """Send the same requests in both modes to both sides, and show the replies side by side."""
    table = Table("side", "request", "AP reply", "time", "CP reply", "time", box=None, padding=(0, 2, 0, 0))
    for side, situation, clients, value in (
        ("n1", "minority side", minority, b"wine"),
        ("n2, n3", "majority side", majority, b"crisps"),
    ):
        for what in ("put", "get"):
            cells: list[str] = []
            for mode, client in clients.items():
                request = partial(client.put, _KEY, value) if what == "put" else partial(client.get, _KEY)
                started_at = perf_counter()
                cells += [_coloured(availability.record(mode, situation, request)), _spent(started_at)]
            table.add_row(side, what, *cells)
        started_at, w = perf_counter(), len(clients) if clients is minority else 3
        text = describe_outcome(partial(clients["AP"].put, _KEY, b"?", w=w))
        check(text.startswith("rejected"), "a strict quorum that a side cannot meet is rejected")
        table.add_row(side, f"put, w={w}", _coloured(text), _spent(started_at))
    console.print(Padding(table, (0, 0, 1, 3)))
    expected = {("AP", "minority side"): "available, degraded", ("CP", "minority side"): "unavailable"}
    for mode in KEYSPACES:
        for situation in ("minority side", "majority side"):
            summary = availability.summary(mode, situation)
            check(summary == expected.get((mode, situation), "available"), f"the {situation} in {mode}: {summary}")


def _coloured(text: str) -> str:
    return f"[{'yellow' if 'degraded' in text or 'rejected' in text else 'green'}]{text}[/]"


def _spent(started_at: float) -> str:
    return f"{(perf_counter() - started_at) * 1000:.1f} ms"


def wait_for_links(cluster: TemporaryCluster, state: str) -> None:
    """Wait until the links between n1 and the other nodes are in ``state`` in both directions."""
    links = (("n1", "n2"), ("n1", "n3"), ("n2", "n1"), ("n3", "n1"))

    def are_in_state() -> bool:
        return all(link_states(readiness(cluster.nodes[node].http)).get(other) == state for node, other in links)

    check_within(_TIMEOUT_SECONDS, are_in_state, f"the links between {SIDES} are {state}")


def _has_converged(cluster: TemporaryCluster) -> bool:
    digests: list[object] = []
    for name in cluster.nodes:
        with cluster.client(name) as client:
            digests.append(client.admin("digests")["digests"])
    return all(each == digests[0] for each in digests)
