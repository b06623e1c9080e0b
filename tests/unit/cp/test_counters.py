"""Receipts of increments are retained for at least an hour."""

from collections.abc import Sequence

from kvbus.core.keyspace import Keyspace
from kvbus_modes.cp.raft.entries import apply
from kvbus_modes.cp.raft.receipts import ReceiptKeys
from kvbus_modes.cp.requests.counters import PendingRecords, increments
from kvbus_modes.cp.requests.group_request import (
    Updates,
)

HOUR_MS = 3_600_000
HEAD = Keyspace(name="default", mode="cp").engine_head(3)


class Records(dict[bytes, bytes]):
    """The applied state of a Raft group."""

    def find(self, keys: Sequence[bytes]) -> list[bytes | None]:
        return [self.get(key) for key in keys]

    def count(self, index: int, once: bytes, time_ms: int) -> bytes:
        asked = Updates(0, 0, 1000, False, HEAD + b"k", [b"1"], [once])
        change, (number,) = increments(asked, PendingRecords([], index, self.find), ReceiptKeys(64), time_ms, ())
        self.update(apply([change.encode()], index, self.find).records)
        assert isinstance(number, bytes)
        return number


def test_an_increment_is_remembered_for_an_hour_also_by_a_leader_whose_clock_is_behind() -> None:
    records, now = Records(), 500_000 * HOUR_MS + 10
    assert records.count(1, b"a", now) == b"1"
    for later, time_ms in enumerate((now, now - 20, now + HOUR_MS), 2):
        assert records.count(later, b"a", time_ms) == b"1"
    assert records.count(5, b"b", now) == b"2"
    assert records.count(6, b"a", now + 2 * HOUR_MS) == b"3"


def test_no_user_key_counts_as_a_receipt_in_a_cluster_with_the_most_partitions():
    receipt_keys, head = ReceiptKeys(65_536), Keyspace(name="default", mode="cp").engine_head(40_000)
    assert not receipt_keys.is_receipt(head + b"k")
    assert all(
        key.startswith(head) and receipt_keys.is_receipt(key) for key in receipt_keys.candidates(head, b"a", HOUR_MS)
    )
