"""Forwarded writes are split into requests that fit the limits, without parting a client's writes to one key."""

from types import SimpleNamespace

import pytest

from kvbus.core.request import DEFAULT_OPTIONS, ClientOrigin, RequestColumns
from kvbus.ports.mode import Limits
from kvbus_modes.ap.coordinator.forwarding import split_requests


@pytest.mark.parametrize("limits", [Limits(batch_keys=3), Limits(request_bytes=512 + 3 * 13)], ids=["keys", "bytes"])
@pytest.mark.parametrize(
    ("writes", "expected"),
    [
        ("Ax Bx Ax", [[0, 1, 2]]),
        ("Ax Ay Bx Bx", [[0, 1], [2, 3]]),
        ("Ax Bx Cx Ax", [[0, 3, 1], [2]]),
        ("Ay Ax Ax Ax Ax", [[0, 1, 2], [3, 4]]),
    ],
)
def test_writes_of_one_client_to_one_key_share_a_request_if_they_fit(limits, writes, expected):
    columns = RequestColumns("put", "default", DEFAULT_OPTIONS)
    for slot, (client, key) in enumerate(writes.split()):
        columns.calls.append(SimpleNamespace(origin=ClientOrigin(client.encode(), False)))
        columns.slots.append(slot)
        columns.keys.append(key.encode())
        columns.values.append(b"vv")
        columns.contexts.append(None)
    assert [list(part.slots) for part in split_requests(columns, limits)] == expected
