"""Mutants of transactions, which the bank workload must detect."""

from kvbus.torture.plan import SWARM
from kvbus_modes.cp.requests import counters, transactions
from kvbus_modes.cp.requests.dispatch import Dispatcher
from kvbus_modes.cp.requests.group_request import Txn
from tests.mutants.planting import Mutant, replace_function, replace_method


def evaluates_applied_records() -> None:
    """The leader evaluates a transaction against the applied records, and ignores the entries that precede it."""
    original = transactions.evaluate

    def evaluate(request, pending_records, receipt_keys, index, *rest):
        return original(
            request, counters.PendingRecords([], index, pending_records._get_records), receipt_keys, index, *rest
        )

    replace_function(original, evaluate)


def replies_before_the_commit() -> None:
    """The leader replies to a transaction as soon as it has appended the entry."""
    original = Dispatcher._append

    def append(self, group, requests, now, out):
        original(self, group, requests, now, out)
        for request in requests:
            if isinstance(request.group_request, Txn) and request.results and request.request_id in self.in_flight:
                self._complete(request, request.results, group.log.term, now, out)

    replace_method(Dispatcher, "_append", append)


def ignores_the_id() -> None:
    """A node drops the id of a transaction, so a retry is applied a second time."""
    original = transactions.build_request
    replace_function(original, lambda transaction, *rest: original(transaction._replace(once=None), *rest))


MUTANTS = [
    Mutant(
        "txn-ignores-pending", "a transaction ignores entries that are not applied yet", evaluates_applied_records,
        by=("bank",), theme=SWARM,
    ),
    Mutant(
        "txn-replies-early", "a transaction is answered before its entry commits", replies_before_the_commit,
        test="tests/sim/operations/test_bank.py::test_isolated_leaders_lose_no_transfer",
    ),
    Mutant("txn-id-ignored", "a retried transaction is applied again", ignores_the_id, by=("bank",), theme=SWARM),
]  # fmt: skip
