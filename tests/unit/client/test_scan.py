"""The client's handling of scan pages."""

from kvbus.client.api.operation import Operation
from kvbus.client.api.options import NO_OPTIONS, RequestParams
from kvbus.client.api.scan import Scan
from kvbus.client.sync.entries import Entries


def test_scan_exposes_the_requested_receipt() -> None:
    scan = Scan(RequestParams("default", 5000, NO_OPTIONS), "p", False, None, {"receipt": True})
    assert dict(scan.next_page(Operation).params.options)["receipt"] is True

    found = Entries(scan, lambda page, _: page.read_page({"keys": [b"p"], "cursor": None, "receipt": {"acks": 2}}))
    assert found.receipt is None
    assert [entry.key for entry in found] == [b"p"]
    assert found.receipt == {"acks": 2}
