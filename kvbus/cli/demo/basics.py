"""The first four steps of the demo. Each step checks its claims and returns its measurements."""

import json
import unicodedata
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from time import perf_counter
from typing import cast

from rich.console import Console
from rich.markup import escape
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn
from rich.table import Table

from kvbus.cli.data.keys import clock_text
from kvbus.cli.demo.availability import KEYSPACES, AvailabilityTable
from kvbus.cli.demo.results import DemoFailed, Measurement, check, timed
from kvbus.cli.status.survey import NodeReport
from kvbus.client import Client
from kvbus.errors import ClientError
from kvbus.local.temporary import TemporaryCluster
from kvbus.plugins import token_clock

_CHUNK = 3000
_WHILE_DEAD = 2000
_LAST_CODE_POINT = 0x10FFFF
# These two blocks have generated names. They would add about 100,000 nearly identical records.
_BY_RULE = ("CJK UNIFIED IDEOGRAPH-", "HANGUL SYLLABLE ")


def _records() -> Iterator[tuple[bytes, bytes]]:
    """Yield a key such as ``U+0041`` and a small JSON record for each individually named Unicode character."""
    for point in range(_LAST_CODE_POINT + 1):
        character = chr(point)
        name = unicodedata.name(character, "")
        if name and not name.startswith(_BY_RULE):
            yield f"U+{point:04X}".encode(), json.dumps(_fields(character, name), separators=(",", ":")).encode()


def _fields(character: str, name: str) -> dict[str, object]:
    fields: dict[str, object] = {"name": name, "category": unicodedata.category(character)}
    optional = {
        "bidirectional": unicodedata.bidirectional(character),
        "decomposition": unicodedata.decomposition(character),
        "combining": unicodedata.combining(character),
        "numeric": unicodedata.numeric(character, None),
        "upper": character.upper() if character.upper() != character else "",
    }
    fields.update((label, value) for label, value in optional.items() if value)
    return fields


def load_and_verify(cluster: TemporaryCluster, console: Console) -> list[Measurement]:
    """Run step 1: write the Unicode database through n1, and verify every byte by reading through n2."""
    data = list(_records())
    console.print(f"\n[bold]1  Load[/]  {len(data):,} named Unicode characters, one JSON record each, for example:")
    key, value = data[33]
    console.print(f"   {key.decode()}  {value.decode()}", style="dim", highlight=False)
    with _progress(console) as progress, cluster.client("n1") as writer, cluster.client("n2") as reader:
        task = progress.add_task("   write through n1", total=len(data))
        started_at = perf_counter()
        for chunk in _chunks(data):
            writer.put_many(chunk, raise_on_error=True)
            progress.advance(task, len(chunk))
        writing = perf_counter() - started_at
        task = progress.add_task("   read through n2 ", total=len(data))
        started_at = perf_counter()
        for chunk in _chunks(data):
            for (key, value), reply in zip(
                chunk, reader.get_many([key for key, _ in chunk], raise_on_error=True), strict=True
            ):
                check(reply.values == [value], f"{key!r} is read back unchanged")
            progress.advance(task, len(chunk))
        reading = perf_counter() - started_at
    console.print("   all records were read back unchanged\n")
    return [
        Measurement("records loaded through n1, W=2, fsynced", f"{len(data):,} at {len(data) / writing:,.0f}/s"),
        Measurement("records read through n2, R=2, all verified", f"{len(data):,} at {len(data) / reading:,.0f}/s"),
    ]


def siblings(cluster: TemporaryCluster, console: Console) -> list[Measurement]:
    """Run step 2: create siblings with concurrent updates on two nodes, and resolve them with one write."""
    console.print("[bold]2  Concurrent updates[/]  the vector clock counts the writes that each node coordinated\n")
    table = Table("", "through", "context", "clock", "returns", box=None, padding=(0, 2))
    key = b"cart"
    with cluster.client("n1") as x, cluster.client("n2") as y, cluster.client("n3") as z:
        d1 = x.put(key, b"D1")
        table.add_row("D1", "n1", "nothing", escape(_clock(cluster, d1.ctx)))
        d2 = x.put(key, b"D2", ctx=d1.ctx)
        table.add_row("D2", "n1", "D1", escape(_clock(cluster, d2.ctx)))
        d3 = y.put(key, b"D3", ctx=d2.ctx)
        table.add_row("D3", "n2", "D2", escape(_clock(cluster, d3.ctx)))
        d4 = z.put(key, b"D4", ctx=d2.ctx)
        table.add_row("D4", "n3", "D2", escape(_clock(cluster, d4.ctx)))
        reply = x.get(key, r=3)
        check(sorted(reply.values) == [b"D3", b"D4"], "D3 and D4 are siblings")
        table.add_row("[cyan]get[/]", "n1", "", escape(_clock(cluster, reply.ctx)), "[cyan]D3, D4[/]")
        d5 = x.put(key, b"D5", ctx=reply.ctx)
        table.add_row("D5", "n1", "D3, D4", escape(_clock(cluster, d5.ctx)))
        final = y.get(key, r=3)
        check(final.values == [b"D5"], "D5 replaces both")
        check(
            _clock(cluster, final.ctx) == "D([n1, 3], [n2, 1], [n3, 1])",
            "the clock of D5 is D([n1, 3], [n2, 1], [n3, 1])",
        )
        table.add_row("[cyan]get[/]", "n2", "", escape(_clock(cluster, final.ctx)), "[cyan]D5[/]")
    console.print(table)
    console.print()
    return [Measurement("clock after D1 … D5", _clock(cluster, final.ctx))]


def kill_node(cluster: TemporaryCluster, console: Console, availability: AvailabilityTable) -> list[Measurement]:
    """Run step 3: kill n3, and show that reads and writes continue but a strict quorum of three is rejected."""
    console.print("[bold]3  Kill n3[/]  with SIGKILL, as in a crash")
    cluster.nodes["n3"].kill()
    elected = _probe_with_node_down(cluster, availability)
    started_at = perf_counter()
    with cluster.cluster_client() as client:
        times: list[float] = []
        for number in range(_WHILE_DEAD // 2):
            key = f"while-dead-{number}".encode()
            times.append(timed(partial(client.put, key, b"written with two nodes")))
            times.append(timed(partial(client.get, key)))
        refusal = _refusal(client)
    times.sort()
    p99_ms = times[len(times) * 99 // 100] * 1000
    console.print(f"   {len(times):,} writes and reads with two nodes, none failed; p99 {p99_ms:.1f} ms")
    console.print(f"   a put with a strict quorum, w=3: [yellow]{refusal}[/]")
    console.print(f"   CP: new leaders replaced n3, and all partitions were available after {elected:.1f} s\n")
    return [
        Measurement("CP failover after n3 was killed", f"{elected:.1f} s"),
        Measurement("operations with n3 down, none failed", f"{len(times):,} in {perf_counter() - started_at:.1f} s"),
        Measurement("p99 latency of those operations, sequential", f"{p99_ms:.1f} ms"),
    ]


def restart_node(cluster: TemporaryCluster, console: Console) -> list[Measurement]:
    """Run step 4: restart n3 from its commit log, and read both its old data and the writes that it missed."""
    console.print("[bold]4  Restart n3[/]  from its commit log")
    restart_seconds = timed(partial(cluster.start, "n3"))
    sample = list(_records())[::34]
    with cluster.client("n3") as client:
        keys = NodeReport(stats=cast("Mapping[str, int]", client.stats())).record_count or 0
        check(keys >= sum(1 for _ in _records()), "n3 recovers all its keys from its commit log")
        for (key, value), reply in zip(
            sample, client.get_many([key for key, _ in sample], raise_on_error=True), strict=True
        ):
            check(reply.values == [value], f"{key!r} can be read through n3")
        missed = client.get_many(
            [f"while-dead-{number}".encode() for number in range(_WHILE_DEAD // 2)], raise_on_error=True
        )
        check(
            all(each.values for each in missed),
            "reads through n3 return the writes that it missed",
        )
    console.print(
        f"   {keys:,} keys were recovered from the log; n3 reconnected {restart_seconds:.1f} s after it started"
    )
    console.print(f"   {len(sample):,} sample keys and all missed writes were read through n3 (R=2)\n")
    return [
        Measurement("n3 recovered and reconnected after", f"{restart_seconds:.1f} s"),
        Measurement("disk usage of all three nodes", f"{cluster.data_bytes() / 1e6:.0f} MB"),
    ]


def _probe_with_node_down(cluster: TemporaryCluster, availability: AvailabilityTable) -> float:
    """Put and get in both modes. Return how many seconds passed until every partition of the CP keyspace responded."""
    started_at = perf_counter()
    with cluster.cluster_client(keyspace=KEYSPACES["CP"]) as client:
        replies = client.get_many([b"%d" % number for number in range(500)], raise_on_error=True)
        check(len(replies) == 500, "every partition of the CP keyspace answers")
    elected = perf_counter() - started_at
    for mode, keyspace in KEYSPACES.items():
        with cluster.cluster_client(keyspace=keyspace) as client:
            availability.record(mode, "one node down", partial(client.put, b"n3-is-dead", b"yes"))
            availability.record(mode, "one node down", partial(client.get, b"n3-is-dead"))
    return elected


def _refusal(client: Client) -> str:
    try:
        client.put(b"all-three", b"?", w=3)
    except ClientError as error:
        check(error.code == "no_quorum" and error.definite, "w=3 is rejected with a definite error")
        return f"{error.code}, {error.details['alive']} of {error.details['required']} alive, nothing was applied"
    raise DemoFailed("demo check failed: a put with w=3 is rejected while a replica is down")


def _clock(cluster: TemporaryCluster, context: bytes | None) -> str:
    events, names = token_clock("ap", context or b""), list(cluster.nodes)
    return clock_text([(names[server], count) for server, count in sorted(events.items())])


def _chunks(data: Sequence[tuple[bytes, bytes]]) -> list[Sequence[tuple[bytes, bytes]]]:
    return [data[first : first + _CHUNK] for first in range(0, len(data), _CHUNK)]


def _progress(console: Console) -> Progress:
    return Progress(
        TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn(), console=console
    )
