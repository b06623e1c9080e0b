"""The client's handling of scan pages."""

from collections.abc import Generator

from kvbus.client.api.operation import Operation
from kvbus.client.api.options import NO_OPTIONS, RequestParams
from kvbus.client.api.scan import Entries, Scan
from kvbus.client.replies import ScanEntry


def test_scan_exposes_the_requested_receipt() -> None:
    scan = Scan(RequestParams("default", 5000, NO_OPTIONS), "p", False, None, {"receipt": True})
    assert dict(scan.next_page(Operation).params.options)["receipt"] is True

    def pages() -> Generator[list[ScanEntry]]:
        yield scan.on_page({"keys": [b"p"], "cursor": None, "receipt": {"acks": 2}})

    found = Entries(scan, pages())
    assert found.receipt is None
    assert [entry.key for entry in found] == [b"p"]
    assert found.receipt == {"acks": 2}
