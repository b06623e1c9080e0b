"""Bank transfers on real processes through kills, network partitions, rebalancing and an emptied data directory."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count
from random import Random
from threading import Event
from time import monotonic, sleep

import pytest

from kvbus import Client
from kvbus.errors import ClientError
from kvbus.local.launch import readiness
from kvbus.torture.checks.bank import Audit, Transfer, check_bank
from tests.live import polling
from tests.live.bulk_data import empty_directory
from tests.live.cluster_commands import run_on
from tests.live.local_cluster import local_cluster

pytestmark = pytest.mark.tier("data")


SETTINGS = """
[keyspaces.tags]
mode = "cp"
placement = "tags"
[keyspaces.one]
mode = "cp"
placement = "one"
"""
EXPECTED_ERRORS = ("conflict", "timeout", "no_quorum", "unreachable", "shutting_down", "stale_epoch", "overloaded")
# A node with a new data directory restarts once if its previous start was less than 15 seconds ago.
BETWEEN_STARTS_SECONDS = 16.0
wait_for = partial(polling.wait_for, seconds=90, pause_seconds=0.1)


class Bank:
    """Four accounts that a transaction can use together, and the history of their clients."""

    def __init__(self, keyspace, prefix):
        self.keyspace, self.prefix = keyspace, prefix
        self.accounts = [b"%s/account/%d" % (prefix, number) for number in range(4)]
        self.transfers, self.audits = [], []
        self._numbers = count()

    def act(self, client, rng):
        """Read all accounts. Then send a new transfer, or repeat a recent one with the same id."""
        start = monotonic()
        reads = dict(zip(self.accounts, client.txn(get=self.accounts, keyspace=self.keyspace).reads, strict=True))
        balances = {key: int(read.value or 0) for key, read in reads.items()}
        self.audits.append(Audit(start, balances, {key: read.rev for key, read in reads.items()}))
        if self.transfers and rng.random() < 0.3:
            transfer = rng.choice(self.transfers[-10:])
        else:
            journal_key = b"%s/transfer/%d" % (self.prefix, next(self._numbers))
            transfer = Transfer(*rng.sample(self.accounts, 2), rng.randint(1, 1000), journal_key)
            self.transfers.append(transfer)
        changes = {transfer.source: -transfer.amount, transfer.target: transfer.amount}
        puts = {key: b"%d" % (balances[key] + change) for key, change in changes.items()}
        try:
            reply = client.txn(
                expect={key: reads[key].rev for key in changes},
                put={**puts, transfer.journal_key: (b"%d" % transfer.amount, 3_600_000)},
                id=transfer.journal_key,
                keyspace=self.keyspace,
            )
        except ClientError as error:
            if not error.definite:
                transfer.may_have_committed = True
            raise
        transfer.commits.append((monotonic(), reply.rev))

    def committed(self):
        return sum(bool(transfer.commits) for transfer in self.transfers)

    def verdict(self, client):
        keys = [*self.accounts, *(transfer.journal_key for transfer in self.transfers)]
        replies = client.get_many(keys, keyspace=self.keyspace, raise_on_error=True)
        final = {key: reply.value and int(reply.value) for key, reply in zip(keys, replies, strict=True)}
        return check_bank(self.transfers, self.audits, final)


def run_client(banks, addresses, routing, seed, is_over):
    rng = Random(seed)
    with Client(addresses, routing=routing, deadline_ms=1500) as client:
        while not is_over.wait(0.01):
            try:
                rng.choice(banks).act(client, rng)
            except ClientError as error:
                if error.code not in EXPECTED_ERRORS:
                    raise


def inject_faults(cluster, banks, is_short):
    """Inject one fault after another. Every bank must commit transfers during each fault and after it."""

    def progress(when):
        before = [bank.committed() for bank in banks]
        wait_for(lambda: all(bank.committed() >= had + 10 for bank, had in zip(banks, before, strict=True)), when)

    progress("the first transfers")
    # Each node is the victim once, so every leader is killed and isolated.
    for name in cluster.names:
        cluster.kill(name)
        progress(f"transfers without {name}")
        cluster.start(name)
    if is_short:
        return
    restarted_at = monotonic()
    for name in cluster.names:
        run_on(cluster, "partition", name)
        progress(f"transfers while {name} is isolated")
        run_on(cluster, "heal")
        progress(f"transfers after {name} has returned")
    sleep(max(0, restarted_at + BETWEEN_STARTS_SECONDS - monotonic()))
    cluster.kill("n2")
    empty_directory(cluster, "n2")
    cluster.start("n2")
    wait_for(lambda: readiness(cluster.node("n2").http).get("ready"), "the rebuild of n2")
    cluster.kill("n3")
    progress("transfers whose majority needs the rebuilt node")
    cluster.start("n3")
    # After these changes, n4 has received a replica of every partition.
    for arguments in (("cluster", "add"), ("leave", "n1")):
        run_on(cluster, *arguments)
        progress(f"transfers after {' '.join(arguments)}")
    for name in cluster.names:
        cluster.kill(name)
    cluster.command("up")
    progress("transfers after all nodes were killed")


@pytest.mark.parametrize("is_short", [True, pytest.param(False, marks=pytest.mark.long)])
@pytest.mark.timeout(600)
def test_no_transfer_is_lost_or_applied_twice_and_every_read_has_the_right_sum(tmp_path, is_short):
    banks, is_over = [Bank("tags", b"{north}"), Bank("tags", b"{south}"), Bank("one", b"untagged")], Event()
    with local_cluster(tmp_path / "c", settings=SETTINGS, room=1) as cluster, ThreadPoolExecutor(5) as pool:
        # A client with a single node keeps sending to that node while it is isolated.
        routes = [*(([address], "direct") for address in cluster.addresses), *[(cluster.addresses, "topology")] * 2]
        clients = [pool.submit(run_client, banks, *route, seed, is_over) for seed, route in enumerate(routes)]
        try:
            inject_faults(cluster, banks, is_short)
        finally:
            is_over.set()
            for client in clients:
                client.result()
        with Client(cluster.addresses, deadline_ms=30_000) as client:
            verdicts = [bank.verdict(client) for bank in banks]
    print(*(verdict.reason for verdict in verdicts), sep="\n")
    assert [verdict.reason for verdict in verdicts if not verdict.ok] == []
    transfers = [transfer for bank in banks for transfer in bank.transfers]
    assert any(len(transfer.commits) > 1 for transfer in transfers), "no committed transfer was repeated"
