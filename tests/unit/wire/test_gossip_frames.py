"""Gossip digests: round trips, size, and rejection of malformed input."""

from zlib import crc32

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvbus.core.types import NodeIndex
from kvbus.errors import PeerProtocolError
from kvbus.wire.gossip_frames import Digest, DigestCodec

CODEC = DigestCodec("demo", "agreed")
DIGEST = Digest(NodeIndex(1), [(0, 0), (7, 12), (9, 4)], 0b101)
HEARTBEATS = st.tuples(st.integers(1, (1 << 32) - 1), st.integers(0, (1 << 64) - 1))


@st.composite
def digests(draw: st.DrawFn) -> Digest:
    heartbeats = draw(st.lists(HEARTBEATS, min_size=1, max_size=300))
    sender = draw(st.integers(0, len(heartbeats) - 1))
    suspected = draw(st.integers(0, (1 << len(heartbeats)) - 1)) & ~(1 << sender)
    return Digest(NodeIndex(sender), heartbeats, suspected)


@given(digests())
def test_digest_round_trips(digest: Digest) -> None:
    assert CODEC.decode(CODEC.encode(digest)) == digest


def test_a_digest_of_a_hundred_members_has_less_than_16_kb() -> None:
    everybody = [((1 << 32) - 1, (1 << 64) - 1)] * 100
    assert len(CODEC.encode(Digest(NodeIndex(0), everybody, (1 << 100) - 2))) < 16 << 10


@given(st.binary(max_size=200))
def test_random_bytes_are_rejected(noise: bytes) -> None:
    with pytest.raises(PeerProtocolError):
        CODEC.decode(noise)


def test_every_corrupt_byte_and_truncation_is_detected() -> None:
    frame = CODEC.encode(DIGEST)
    damaged = [frame[:i] + bytes([frame[i] ^ 1 << bit]) + frame[i + 1 :] for i in range(len(frame)) for bit in range(8)]
    for wrong in (*damaged, *(frame[:i] for i in range(len(frame))), frame + b"\0"):
        with pytest.raises(PeerProtocolError):
            CODEC.decode(wrong)


@pytest.mark.parametrize("codec", [DigestCodec("other", "agreed"), DigestCodec("demo", "other")])
def test_another_clusters_digest_is_rejected(codec: DigestCodec) -> None:
    with pytest.raises(PeerProtocolError, match="another cluster"):
        CODEC.decode(codec.encode(DIGEST))


def test_newer_version_is_rejected_with_a_version_error() -> None:
    body = b"\2" + CODEC.encode(DIGEST)[1:-4]
    with pytest.raises(PeerProtocolError, match="version 2"):
        CODEC.decode(body + crc32(body).to_bytes(4, "little"))


@pytest.mark.parametrize(
    "digest",
    [
        Digest(NodeIndex(3), DIGEST.heartbeats, 0),
        Digest(NodeIndex(0), DIGEST.heartbeats, 0),
        Digest(NodeIndex(1), DIGEST.heartbeats, 0b1000),
        Digest(NodeIndex(1), DIGEST.heartbeats, 0b010),
    ],
    ids=["its sender is no member", "its sender has no heartbeat", "it suspects no member", "it suspects its sender"],
)
def test_invalid_digest_is_rejected(digest: Digest) -> None:
    with pytest.raises(PeerProtocolError, match="unknown member"):
        CODEC.decode(CODEC.encode(digest))
