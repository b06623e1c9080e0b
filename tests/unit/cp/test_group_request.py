"""Every kind of forwarded request has an encoding that version 0.12.0 reads."""

import pytest

from kvbus.errors import PeerProtocolError
from kvbus.wire.cbor import dumps
from kvbus_modes.cp.requests.group_request import (
    Gets,
    Load,
    OrderedScan,
    Puts,
    Scan,
    Txn,
    Updates,
    pack_forward,
    read_forward,
    result_count,
)

COMMON, SEVEN = (3, 8, 900), (7).to_bytes(8, "little")


def payload(kind, keys, second, third, number):
    return dumps({"_": [kind, 3, 8, keys, second, third, 900, True, number]})


@pytest.mark.parametrize(
    ("group_request", "frame_kind", "rows"),
    [
        (Gets(*COMMON, [b"a", b"b"]), 0x23, ("get", [b"a", b"b"], [None, None], [None, None], 0)),
        (Gets(*COMMON, [b"a"], True), 0x23, ("get", [b"a"], [b"life"], [b"at"], 0)),
        (Scan(*COMMON, b"a", b"p", 10, 4), 0x23, ("scan", [b"a"], [b"p"], [b"10"], 3)),
        (OrderedScan(*COMMON, b"a", b"z", 5, False), 0x23, ("scan", [b"a"], [b"z"], [b">5"], 0)),
        (OrderedScan(*COMMON, b"a", b"z", 5, True), 0x23, ("scan", [b"a"], [b"z"], [b"<5"], 0)),
        (Puts(*COMMON, "put", [b"a"], [b"v"], [SEVEN], 50), 0x23, ("put", [b"a"], [b"v"], [SEVEN], 50)),
        (Puts(*COMMON, "touch", [b"a"], [None], [None], 50), 0x2C, ("touch", [b"a"], [None], [None], 50)),
        (Puts(*COMMON, "keep_ttl", [b"a"], [b"v"], [SEVEN]), 0x2C, ("keep_ttl", [b"a"], [b"v"], [SEVEN], 0)),
        (Load(*COMMON, [b"a", b"b"], [b"", b""], [7, 0]), 0x23, ("load", [b"a", b"b"], [b"", b""], [SEVEN, None], 0)),
        (Updates(*COMMON, False, b"a", [b"1"] * 2, [None] * 2), 0x29, ("incr", [b"a"] * 2, [b"1"] * 2, [None] * 2, 0)),
        (Updates(*COMMON, True, b"a", [b"edit"], [b"id"], 50), 0x29, ("update", [b"a"], [b"edit"], [b"id"], 50)),
        (
            Txn(*COMMON, b"h", [b"a"], [b"x"], [SEVEN], b"id"),
            0x2D,
            ("txn", [b"a", b"h"], [b"x", b"id"], [SEVEN, None], 0),
        ),
        (
            Txn(*COMMON, b"h", [b"a"], [b"x"], [None], b"id", b"mark"),
            0x2D,
            ("txn", [b"a", b"h"], [b"x", b"id"], [None, b"mark"], 0),
        ),
    ],
)
def test_a_request_has_its_released_encoding(group_request, frame_kind, rows):
    assert pack_forward(group_request, 900, True) == (frame_kind, payload(*rows))
    assert read_forward(payload(*rows)) == (group_request, True)
    assert result_count(group_request) == len(rows[1])


@pytest.mark.parametrize(
    "rows",
    [
        ("other", [b"a"], [None], [None], 0),
        ("put", [], [], [], 0),
        ("put", [b"a"], [None], [], 0),
        ("scan", [b"a"], [b""], [b">many"], 0),
        ("txn", [b"a", b"h"], [None, None], [None, None], 0),
    ],
)
def test_a_malformed_request_is_a_protocol_error(rows):
    with pytest.raises(PeerProtocolError):
        read_forward(payload(*rows))
