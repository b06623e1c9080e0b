"""Step 6 of the demo: a transaction that transfers money between two accounts."""

from rich.console import Console

from kvbus.cli.demo.results import Measurement, check
from kvbus.client import Client, Transaction
from kvbus.local.temporary import TemporaryCluster

KEYSPACE = "shop"
SETTINGS = {"mode": "cp", "placement": "tags"}
_CHECKING, _SAVINGS = "{anna}/checking", "{anna}/savings"
_OPENING_BALANCE, _AMOUNT = 100, 30


def run(cluster: TemporaryCluster, console: Console) -> list[Measurement]:
    """Run the step on the cluster of the earlier steps."""
    with cluster.cluster_client(keyspace=KEYSPACE) as client:
        return transfer_twice(client, console)


def transfer_twice(client: Client, console: Console) -> list[Measurement]:
    """Transfer money in one transaction, and show that a retry with the same id changes nothing."""
    console.print("[bold]6  Transfer money[/]  in one transaction on two keys with the tag {anna}")
    client.txn(put={_CHECKING: f"{_OPENING_BALANCE}", _SAVINGS: "0"})
    for event in (f"after a transfer of {_AMOUNT}", "after a retry with the same id"):
        client.transact(_transfer, id="transfer-1")
        reads = client.txn(get=[_CHECKING, _SAVINGS]).reads
        checking, savings = (int(reply.value or 0) for reply in reads)
        check((checking, savings) == (_OPENING_BALANCE - _AMOUNT, _AMOUNT), "the transfer is applied exactly once")
        check(reads[0].rev == reads[1].rev, "both accounts change at the same revision")
        console.print(f"   {event}: checking {checking}, savings {savings}, both at revision {reads[0].rev}")
    console.print()
    return [Measurement("transfer sent twice with one id", "applied once")]


def _transfer(transaction: Transaction) -> None:
    for report, change in ((_CHECKING, -_AMOUNT), (_SAVINGS, _AMOUNT)):
        transaction.put(report, f"{int(transaction.get(report) or 0) + change}")
