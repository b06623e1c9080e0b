"""The bank workload: clients transfer money between accounts that share a hash tag, and read them all at once."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from random import Random
from typing import cast

from kvbus.sim.plain_client import Fields, PlainClient
from kvbus.sim.world import World
from kvbus.testing.verdict import Verdict
from kvbus.torture.checks.bank import Audit, Transfer, check_bank
from kvbus.torture.plan import Plan
from kvbus.torture.swarm.session import Session, outcome_of

BANK_KEYSPACE = "bank"
_TAGS = (b"{north}", b"{south}")
_ACCOUNTS = 4
_RATE_SHARE = 1 / 2
"""The number of actions per second, as a fraction of the plan's rate."""
_JOURNAL_TTL_MS = 1 << 40
"""Journal keys have a TTL and accounts have none, so every transfer needs an entry with several expiry times."""
_FINAL_READ_KEYS = 500


class Bank:
    """The clients of the bank's keyspace, and their history. An error outside ``expected_errors`` is a failure."""

    def __init__(
        self, plan: Plan, world: World, clients: dict[str, PlainClient], expected_errors: Sequence[str]
    ) -> None:
        self._timeline, self._rate = world.timeline, plan.rate * _RATE_SHARE
        self._rng = Random(f"bank clients {plan.seed}")
        self._session = Session(world, clients, self._rng, BANK_KEYSPACE, "cp")
        self._expected_errors = expected_errors
        self._accounts = {tag: [b"%s/account/%d" % (tag, number) for number in range(_ACCOUNTS)] for tag in _TAGS}
        self._transfers: dict[bytes, list[Transfer]] = {tag: [] for tag in _TAGS}
        self._audits: list[Audit] = []
        self._final: dict[bytes, int | None] = {}
        self._unexpected: list[str] = []

    def start(self, end: float) -> None:
        """Run random actions until the virtual time ``end``."""
        rng, timeline = self._rng, self._timeline
        if timeline.now >= end:
            return
        tag, draw = rng.choice(_TAGS), rng.random()
        if draw < 0.5:
            # Transfers that are based on the same read compete for their accounts.
            transfers = [self._new_transfer(tag) for _ in range(rng.randint(1, 3))]
        elif draw < 0.7 and self._transfers[tag]:
            # A retry reads the accounts again, so only its id keeps it from being applied twice.
            transfers = [rng.choice(self._transfers[tag][-10:])]
        else:
            transfers = []
        node = self._session.choose_node()
        self._send(node, {"get": self._accounts[tag]}, partial(self._on_audit, node, tag, timeline.now, transfers, end))
        timeline.at(timeline.now + rng.expovariate(self._rate), partial(self.start, end))

    def read_all(self) -> None:
        """Start the final reads."""
        for tag in _TAGS:
            keys = [*self._accounts[tag], *(transfer.journal_key for transfer in self._transfers[tag])]
            for first in range(0, len(keys), _FINAL_READ_KEYS):
                chunk = keys[first : first + _FINAL_READ_KEYS]
                self._send(self._session.choose_member(), {"get": chunk}, partial(self._on_final_read, chunk))

    def verdict(self) -> Verdict:
        verdict = check_bank([each for tag in _TAGS for each in self._transfers[tag]], self._audits, self._final)
        return replace(verdict, ok=False, reason=self._unexpected[0]) if self._unexpected else verdict

    def _new_transfer(self, tag: bytes) -> Transfer:
        source, target = self._rng.sample(self._accounts[tag], 2)
        journal_key = b"%s/transfer/%d" % (tag, len(self._transfers[tag]))
        self._transfers[tag].append(Transfer(source, target, self._rng.randint(1, 1000), journal_key))
        return self._transfers[tag][-1]

    def _send(self, node: str, fields: Fields, callback: Callable[[Fields | None], None]) -> None:
        def on_reply(reply: Fields | None) -> None:
            if reply is not None and outcome_of(reply)[1] not in (None, *self._expected_errors):
                self._unexpected.append(f"a transaction failed with {reply['error']}")
            callback(reply)

        self._session.send(node, {"op": "txn", **fields}, on_reply)

    def _on_audit(
        self, node: str, tag: bytes, start: float, transfers: list[Transfer], end: float, reply: Fields | None
    ) -> None:
        if reply is None or not reply["ok"]:
            return
        accounts = self._accounts[tag]
        balances = {key: number or 0 for key, number in _numbers(accounts, reply).items()}
        revisions = dict(zip(accounts, cast("list[int]", reply["revs"]), strict=True))
        self._audits.append(Audit(start, balances, revisions))
        if self._timeline.now >= end:
            return
        for transfer in transfers:
            changes = {transfer.source: -transfer.amount, transfer.target: transfer.amount}
            puts = [[key, b"%d" % (balances[key] + change)] for key, change in changes.items()]
            fields = {
                "expect": [[key, revisions[key]] for key in changes],
                "put": [*puts, [transfer.journal_key, b"%d" % transfer.amount, _JOURNAL_TTL_MS]],
                "once": transfer.journal_key,
            }
            # The first transfer uses the node that served the read, which may be a leader that has been isolated.
            self._send(node, fields, partial(self._on_transfer, transfer))
            node = self._session.choose_node()

    def _on_transfer(self, transfer: Transfer, reply: Fields | None) -> None:
        if reply is not None and reply["ok"]:
            transfer.commits.append((self._timeline.now, cast("int", reply["rev"])))
        elif outcome_of(reply)[0] == "unknown":
            transfer.may_have_committed = True

    def _on_final_read(self, keys: list[bytes], reply: Fields | None) -> None:
        if reply is not None and reply["ok"]:
            self._final |= _numbers(keys, reply)


def _numbers(keys: Sequence[bytes], reply: Fields) -> dict[bytes, int | None]:
    pairs = zip(keys, cast("list[list[bytes]]", reply["values"]), strict=True)
    return {key: int(values[0]) if values else None for key, values in pairs}
