"""Step 7 of the demo: the same network partition before and after a keyspace is switched from AP to CP."""

from functools import partial

from rich.console import Console

from kvbus.cli.cluster.switch import switch_keyspace
from kvbus.cli.cluster_options import ClusterOptions
from kvbus.cli.connection import connected
from kvbus.cli.demo.availability import describe_outcome
from kvbus.cli.demo.network_partition import SIDES, wait_for_links
from kvbus.cli.demo.results import Measurement, check
from kvbus.client import Client
from kvbus.core.faults.partition_spec import parse_partition
from kvbus.local.temporary import TemporaryCluster

KEYSPACE = "seats"
SETTINGS = {"mode": "ap"}


def run(cluster: TemporaryCluster, console: Console) -> list[Measurement]:
    """Run the step on the cluster of the earlier steps. One client on n1 stays open throughout."""
    console.print(f"[bold]7  Switch a keyspace to CP[/]  kvbus keyspace set {KEYSPACE} --mode cp")
    with cluster.client("n1", keyspace=KEYSPACE) as client:
        before = _put_on_minority_side(cluster, client, b"12A")
        check(before == "ok, degraded", "the minority side accepts a write in an AP keyspace")
        console.print(f"   before, during {SIDES}:  a put on n1 is [yellow]{before}[/]")
        with connected(ClusterOptions(connect=cluster.nodes["n1"].client)) as connection:
            switched = switch_keyspace(connection, KEYSPACE, "cp", is_confirmed=True, show=lambda line: None)
        assert switched is not None
        reply = client.get(b"12A")
        check(reply.values == [b"anna"], "the write that only n1 had accepted survives the switch")
        console.print(f"   switched while serving:     the key has the revision {reply.rev}, and no client restarted")
        after = _put_on_minority_side(cluster, client, b"12B")
        check(after.startswith("rejected"), "the minority side rejects a write in a CP keyspace")
        console.print(f"   after, during {SIDES}:   a put on n1 is [yellow]{after}[/]\n")
    return [Measurement("pause of the switch from AP to CP", f"{switched.pause_seconds:.2f} s")]


def _put_on_minority_side(cluster: TemporaryCluster, client: Client, key: bytes) -> str:
    cluster.cut(parse_partition(SIDES, list(cluster.nodes)))
    wait_for_links(cluster, "down")
    outcome = describe_outcome(partial(client.put, key, b"anna"))
    cluster.heal()
    wait_for_links(cluster, "up")
    return outcome
