"""Step 5 of the demo: AP and CP keyspaces during a network partition, and convergence after it heals."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from time import monotonic, perf_counter, sleep
from typing import cast

from rich.console import Console
from rich.padding import Padding
from rich.table import Table

from kvbus.cli.demo import cart
from kvbus.cli.demo.availability import KEYSPACES, AvailabilityTable, describe_outcome
from kvbus.cli.demo.results import DemoFailed, Measurement, check
from kvbus.client import Client
from kvbus.core.faults.partition_spec import parse_partition
from kvbus.local.launch import readiness
from kvbus.local.temporary import TemporaryCluster

_SIDES = "n1 | n2,n3"
_KEY = b"cart-in-a-cut"
_TIMEOUT_SECONDS = 15.0
_POLL_SECONDS = 0.02


def act(stage: TemporaryCluster, console: Console, answered: AvailabilityTable) -> list[Measurement]:
    """Isolate n1, send requests to both sides in both modes, and heal the network partition.

    Afterwards, the AP keyspace has the writes of both sides, and the CP keyspace has only the majority's write.
    """
    console.print(f"[bold]5  Partition the network[/]  {_SIDES}\n")
    with stage.client("n1") as client:
        cart.fill(client)
    begun = perf_counter()
    stage.cut(parse_partition(_SIDES, list(stage.nodes)))
    with ExitStack() as clients:
        lone, majority = (
            {mode: clients.enter_context(stage.client(node, keyspace=name)) for mode, name in KEYSPACES.items()}
            for node in ("n1", "n2")
        )
        first = _timed(lambda: lone["AP"].put(_KEY, b"beer"))
        _wait_for_links(stage, "down")
        noticed = perf_counter() - begun
        _ask_both_sides(console, lone, majority, answered)
        cart.change_on_both_sides(lone["AP"], majority["AP"])
        begun = perf_counter()
        stage.heal()
        _wait_for_links(stage, "up")
        healed = perf_counter() - begun
        _wait_for_convergence(stage)
        equal = perf_counter() - begun
        siblings = lone["AP"].get(_KEY, r=1)
        check(sorted(siblings.values) == [b"crisps", b"wine"], "each node has both sides' writes")
        merged = lone["AP"].put(_KEY, b", ".join(sorted(siblings.values)), ctx=siblings.ctx, cl="all")
        check(not merged.degraded, "the merged value is on all three replicas")
        check(majority["AP"].get(_KEY).values == [b"crisps, wine"], "the other side also reads the merged value")
        check(lone["CP"].get(_KEY).values == [b"crisps"], "n1 has the majority's history")
    console.print(f"   Healed: all replicas converged after {equal:.1f} s, without any read repair.")
    console.print("   AP: every node has the siblings [cyan]crisps[/] and [cyan]wine[/]; one put resolves them")
    with stage.client("n1") as client:
        cart.show_merged(client, console)
    console.print("   CP: every node has [cyan]crisps[/]; the minority's write was rejected\n")
    answered.show(console)
    return [
        Measurement("first put on the minority side, before detection", f"{first:.2f} s"),
        Measurement("network partition detected after", f"{noticed:.1f} s"),
        Measurement("links restored after healing", f"{healed:.1f} s"),
        Measurement("replicas converged after healing", f"{equal:.1f} s"),
    ]


def _ask_both_sides(
    console: Console, lone: Mapping[str, Client], majority: Mapping[str, Client], answered: AvailabilityTable
) -> None:
    """Send the same requests in both modes to both sides, and show the replies side by side."""
    table = Table("side", "request", "AP reply", "time", "CP reply", "time", box=None, padding=(0, 2, 0, 0))
    for side, situation, clients, value in (
        ("n1", "minority side", lone, b"wine"),
        ("n2, n3", "majority side", majority, b"crisps"),
    ):
        for what in ("put", "get"):
            cells: list[str] = []
            for mode, client in clients.items():
                ask = partial(client.put, _KEY, value) if what == "put" else partial(client.get, _KEY)
                begun = perf_counter()
                cells += [_coloured(answered.ask(mode, situation, ask)), _spent(begun)]
            table.add_row(side, what, *cells)
        begun, w = perf_counter(), len(clients) if clients is lone else 3
        text = describe_outcome(partial(clients["AP"].put, _KEY, b"?", w=w))
        check(text.startswith("rejected"), "a strict quorum that a side cannot meet is rejected")
        table.add_row(side, f"put, w={w}", _coloured(text), _spent(begun))
    console.print(Padding(table, (0, 0, 1, 3)))
    expected = {("AP", "minority side"): "available, degraded", ("CP", "minority side"): "unavailable"}
    for mode in KEYSPACES:
        for situation in ("minority side", "majority side"):
            found = answered.summary(mode, situation)
            check(found == expected.get((mode, situation), "available"), f"the {situation} in {mode}: {found}")


def _coloured(text: str) -> str:
    return f"[{'yellow' if 'degraded' in text or 'rejected' in text else 'green'}]{text}[/]"


def _spent(begun: float) -> str:
    return f"{(perf_counter() - begun) * 1000:.1f} ms"


def _wait_for_links(stage: TemporaryCluster, state: str) -> None:
    """Wait until the links between n1 and the other nodes are in ``state`` in both directions."""
    end = monotonic() + _TIMEOUT_SECONDS
    while not all(
        _link_state(stage, *pair) == state for pair in (("n1", "n2"), ("n1", "n3"), ("n2", "n1"), ("n3", "n1"))
    ):
        if monotonic() > end:
            raise DemoFailed(
                f"demo check failed: the links between {_SIDES} are {state} within {_TIMEOUT_SECONDS:.0f} s"
            )
        sleep(_POLL_SECONDS)


def _wait_for_convergence(stage: TemporaryCluster) -> None:
    end = monotonic() + _TIMEOUT_SECONDS
    while True:
        digests: list[object] = []
        for name in stage.nodes:
            with stage.client(name) as client:
                digests.append(client.admin("digests")["digests"])
        if all(each == digests[0] for each in digests):
            return
        if monotonic() > end:
            raise DemoFailed(f"demo check failed: all replicas converge within {_TIMEOUT_SECONDS:.0f} s")
        sleep(_POLL_SECONDS)


def _link_state(stage: TemporaryCluster, node: str, other: str) -> object:
    members = readiness(stage.nodes[node].http).get("members")
    return cast("Mapping[str, object]", members).get(other) if isinstance(members, dict) else None


def _timed(ask: Callable[[], object]) -> float:
    begun = perf_counter()
    ask()
    return perf_counter() - begun
