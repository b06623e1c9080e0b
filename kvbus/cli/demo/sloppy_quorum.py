"""Step 8 of the demo: sloppy quorum and hinted handoff when all owners of a key are down."""

from collections.abc import Mapping, Sequence
from time import perf_counter
from typing import cast

from rich.console import Console

from kvbus.cli.demo.results import DemoFailed, Measurement, check, check_within
from kvbus.cli.status.survey import NodeReport
from kvbus.client import Client
from kvbus.errors import ClientError
from kvbus.local.temporary import TemporaryCluster

_KEY = b"cart"
_TIMEOUT_SECONDS = 20.0


def run(console: Console) -> list[Measurement]:
    """Write and read a key on five nodes while all its owners are down, then wait for hinted handoff."""
    console.print("[bold]8  Kill all owners of a key[/]  five nodes, three replicas")
    with TemporaryCluster(5) as cluster:
        with cluster.client("n1") as client:
            client.put(_KEY, b"beer")
            explained = client.get(_KEY, explain=True).explain or {}
        replicas = cast("Sequence[Mapping[str, str]]", explained["replicas"])
        owners = [replica["node"] for replica in replicas]
        others = [name for name in cluster.nodes if name not in owners]
        for owner in owners:
            cluster.nodes[owner].kill()
        with cluster.client(others[0]) as first, cluster.client(others[1]) as second:
            refused = _refusal(first)
            put = first.put(_KEY, b"wine", receipt=True)
            hinted = cast("int", (put.receipt or {})["hinted"])
            check(put.degraded and hinted == len(others), "both fallback nodes store the write")
            check(second.get(_KEY).values == [b"wine"], "the write can be read through the other fallback node")
            console.print(f"   {', '.join(owners)} own the key and are down; {' and '.join(others)} are fallback nodes")
            console.print(f"   get: [yellow]{refused}[/], because no running node knows whether the key exists")
            console.print(f"   put: [green]ok[/], degraded, hinted={hinted}; get: [green]wine[/]")
            started_at = perf_counter()
            for owner in owners:
                cluster.launch(owner)
            check_within(
                _TIMEOUT_SECONDS, lambda: all(map(_has_handed_off, (first, second))), "hinted handoff finishes"
            )
            handed_over = perf_counter() - started_at
            for owner in owners:
                with cluster.client(owner) as client:
                    check(sorted(client.get(_KEY).values) == [b"beer", b"wine"], f"{owner} has both writes")
    console.print(f"   {handed_over:.1f} s after their restart, the owners have [cyan]beer[/] and [cyan]wine[/],")
    console.print("   and the fallback nodes have handed off their replicas\n")
    return [Measurement("owners restarted and handoff finished after", f"{handed_over:.1f} s")]


def _refusal(client: Client) -> str:
    try:
        client.get(_KEY)
    except ClientError as error:
        return error.code
    raise DemoFailed("demo check failed: a read is rejected when no replica is reachable")


def _has_handed_off(client: Client) -> bool:
    return not NodeReport(stats=cast("dict[str, int]", client.stats())).holds_replicas_of_others
