"""What a client keeps of a scan's pages."""

from __future__ import annotations

from collections.abc import Generator

from kvbus.client.api.operation import Operation
from kvbus.client.api.options import PLAIN, Terms
from kvbus.client.api.scan import Entries, Scan
from kvbus.client.replies import ScanEntry


def test_a_scan_hands_on_the_receipt_that_it_was_asked_for() -> None:
    scan = Scan(Terms("default", 5000, PLAIN), "p", False, None, {"receipt": True})
    assert dict(scan.next_page(Operation).terms.options)["receipt"] is True

    def pages() -> Generator[ScanEntry]:
        yield from scan.take({"keys": [b"p"], "cursor": None, "receipt": {"acks": 2}})

    found = Entries(scan, pages())
    assert found.receipt is None
    assert [entry.key for entry in found] == [b"p"]
    assert found.receipt == {"acks": 2}
