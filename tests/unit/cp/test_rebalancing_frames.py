"""The frames that nodes exchange while a Raft replica moves between them."""

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvbus.errors import PeerProtocolError
from kvbus_modes.cp.rebalancing.frames import FINAL, MORE, Entries, TransferRequest, read_entries, read_transfer_request

TOLD = Entries(7, 9, 3, 2, FINAL | MORE, [3, 3], [b"", b"entry"])


def test_both_frames_round_trip() -> None:
    asked = TransferRequest(last_index=7, last_term=3, applied_index=5, snapshot_index=0, parts=2)
    assert read_transfer_request(asked.encode()) == asked
    assert read_entries(TOLD.encode()) == TOLD


@given(st.binary(max_size=80))
def test_arbitrary_bytes_decode_to_entries_or_are_rejected(data: bytes) -> None:
    with contextlib.suppress(PeerProtocolError):
        assert len(read_entries(data).entries) == len(read_entries(data).terms)
    if len(data) != 36:
        with pytest.raises(PeerProtocolError):
            read_transfer_request(data)


def test_truncated_or_padded_frame_is_rejected() -> None:
    data = TOLD.encode()
    for broken in [*(data[:size] for size in range(1, len(data))), data + b"\0"]:
        with pytest.raises(PeerProtocolError):
            read_entries(broken)
