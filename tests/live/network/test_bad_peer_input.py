"""Unknown and impersonated peers are rejected with a reason, logged and counted, and the cluster keeps serving."""

import json
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from random import Random
from struct import pack

import pytest

from kvbus import Client
from kvbus.config.loader import load_config
from kvbus.core.columns import pack_column
from kvbus.core.placement.ring import key_hash
from kvbus.core.topology.features import FEATURES
from kvbus.core.types import Epoch
from kvbus.wire.hello import Hello
from kvbus.wire.peer_frames import MAX_FRAME_BYTES, MAX_FRAMES, PEER_PROTOCOL_VERSION, pack_head
from kvbus_modes.ap.versions.siblings import EPOCH_BITS
from tests.live.local_cluster import LocalCluster
from tests.live.polling import poll
from tests.live.wire_socket import WireSocket, code_of

SEED = 20_260_803
WELCOME, REFUSED, FENCED = b"\x02", b"\x03", b"\x04"
WRITE, WRITE_ACK, READ, READ_ANSWER, SCAN, SCAN_ANSWER, FORWARD, FORWARD_ANSWER = range(0x10, 0x18)


@pytest.fixture(scope="module")
def cluster(unharmed_cluster: LocalCluster) -> Iterator[LocalCluster]:
    pids, before = unharmed_cluster.pids, unharmed_cluster.memory_kib("n1")
    yield unharmed_cluster
    unharmed_cluster.assert_unharmed(pids)
    assert unharmed_cluster.memory_kib("n1") - before < 100 << 10


@pytest.fixture
def stranger(cluster: LocalCluster) -> Iterator[WireSocket]:
    """Yield a DEALER connected to n1's peer port. Afterwards, writes to all three replicas must succeed."""
    with WireSocket(cluster.node("n1").peer) as socket:
        yield socket
    cluster.wait_until_whole()


def _count_after(cluster: LocalCluster, counter: str, before: float, expected: int) -> float:
    """Wait until n1's counter has grown by ``expected`` or the wait times out, and return the increase."""
    poll(lambda: cluster.metric("n1", counter) - before >= expected, seconds=20, pause_seconds=0.02)
    return cluster.metric("n1", counter) - before


def _hello(cluster: LocalCluster, name: str) -> Hello:
    """Return the hello that node ``name`` sends, as an impostor with access to its data directory could."""
    node = cluster.node(name)
    config = load_config(Path(node.config), {})
    identity = json.loads(Path(node.data_dir, "node.json").read_bytes())
    return Hello(
        version=PEER_PROTOCOL_VERSION,
        cluster=config.cluster,
        name=name,
        node_id=identity["node_id"],
        incarnation=identity["incarnation"],
        epoch=1,
        agreement=config.settings_fingerprint(),
        features=tuple(FEATURES),
    )


def _refusal(socket: WireSocket, *frames: bytes, kind: bytes = REFUSED) -> str:
    socket.send_frames(frames)
    (answer,) = socket.receive_frames()
    assert answer[:1] == kind
    return answer[1:].decode()


def _take_the_place_of(cluster: LocalCluster, socket: WireSocket, name: str) -> None:
    socket.send_frames([_hello(cluster, name).encode()])
    (answer,) = socket.receive_frames()
    assert answer.startswith(WELCOME)


@contextmanager
def _in_place_of(cluster: LocalCluster, socket: WireSocket, name: str) -> Iterator[None]:
    """Pause the real node meanwhile, because it would regain its link with its next frame."""
    cluster.signal(name, signal.SIGSTOP)
    try:
        _take_the_place_of(cluster, socket, name)
        yield
    finally:
        cluster.signal(name, signal.SIGCONT)


def _engine_key(cluster: LocalCluster, key: bytes) -> bytes:
    keyspace = load_config(Path(cluster.node("n1").config), {}).keyspaces["default"]
    return keyspace.engine_head(key_hash("default", key) >> 58) + key


def test_invalid_hello_is_rejected_with_a_fix_counted_and_logged(cluster: LocalCluster, stranger: WireSocket) -> None:
    good = _hello(cluster, "n3")
    before = cluster.metric("n1", "kvbus_peer_refusals_total")
    wrong = {
        "upgrade the older node": replace(good, version=PEER_PROTOCOL_VERSION + 1),
        "correct [cluster] name": replace(good, cluster="other"),
        "is not another member": replace(good, name="n9"),
        "correct [cluster] initial_members": replace(good, name="n1"),
        "make [cluster] and [keyspaces] equal": replace(good, agreement="0" * 32),
        "another data directory": replace(good, node_id="f" * 32),
        "stop the older one": replace(good, incarnation=0),
    }
    for fix, hello in wrong.items():
        is_fenced = (hello.version, hello.cluster, hello.name) == (good.version, good.cluster, good.name)
        assert fix in _refusal(stranger, hello.encode(), kind=FENCED if is_fenced else REFUSED)
        if hello.cluster != good.cluster:
            assert stranger.receive_frames() == [b"\x08"]
        assert cluster.says("n1", fix)
    assert cluster.metric("n1", "kvbus_peer_refusals_total") - before == len(wrong)


def test_frames_before_the_handshake_are_rejected(cluster: LocalCluster, stranger: WireSocket) -> None:
    random = Random(SEED)
    dropped = cluster.metric("n1", "kvbus_dropped_peer_messages_total")
    data = pack_head(READ, space=0, batch=1, epoch=Epoch(1)) + pack_column([b"\0" * 6])
    for frames in ([b""], [data], [b"\x00" * 100], [b"\x02"], [b"\x03because"], [b"", b"\x01"]):
        assert _refusal(stranger, *frames) == "say hello first"
    assert cluster.says("n1", "say hello first")
    assert cluster.metric("n1", "kvbus_dropped_peer_messages_total") - dropped == 6
    good = _hello(cluster, "n3").encode()
    for size in range(1, len(good)):
        assert "hello" in _refusal(stranger, good[:size])
    for number in range(2000):
        garbage = (b"\x01" if number % 2 else b"\x04") + random.randbytes(random.randrange(200))
        assert _refusal(stranger, garbage)
    assert "65536 bytes" in _refusal(stranger, b"\x01" + b"x" * 70_000)


def test_a_thousand_wrong_names_do_not_fill_the_log(cluster: LocalCluster, stranger: WireSocket) -> None:
    before, good = len(cluster.log("n1")), _hello(cluster, "n3")
    for number in range(2000):
        assert "is not another member" in _refusal(stranger, replace(good, name=f"stranger-{number}" * 20).encode())
    assert len(cluster.log("n1")) - before < 100_000


def test_messages_with_too_many_frames_or_bytes_are_dropped(cluster: LocalCluster, stranger: WireSocket) -> None:
    assert _refusal(stranger, *[b"x"] * 10_000) == "say hello first"
    with WireSocket(cluster.node("n1").peer) as loud:
        loud.send_frames([b"\x10" * (MAX_FRAME_BYTES + 1)])
        assert loud.is_silent(0.5), "the connection ends and nothing is answered"
    with _in_place_of(cluster, stranger, "n2"):
        dropped = cluster.metric("n1", "kvbus_dropped_peer_messages_total")
        stranger.send_frames([b"x"] * (MAX_FRAMES + 1))
        assert _count_after(cluster, "kvbus_dropped_peer_messages_total", dropped, 1) >= 1


def test_peer_regains_its_link_from_an_impostor(cluster: LocalCluster, stranger: WireSocket) -> None:
    """n3's next frame reveals that its handshake was superseded, so n3 repeats it and regains the link."""
    _take_the_place_of(cluster, stranger, "n3")
    with cluster.connect("n3") as wire:
        assert wire.code(op="put", key=b"stolen", value=b"v", w=2, deadline_ms=3000) == "ok"
    cluster.wait_until_whole()
    stranger.send_frames([pack_head(READ, space=0, batch=1, epoch=Epoch(1)) + pack_column([b"\0" * 6])])
    (answer,) = stranger.receive_frames()
    assert answer == REFUSED + b"say hello first"


def test_each_invalid_frame_from_an_accepted_peer_is_counted(cluster: LocalCluster, stranger: WireSocket) -> None:
    random = Random(SEED)
    with _in_place_of(cluster, stranger, "n2"):
        before = cluster.metric("n1", "kvbus_peer_protocol_errors_total")
        frames = [random.randbytes(random.randrange(24)) for _ in range(500)]
        frames = [frame for frame in frames if frame[:1] != b"\x01"]
        for kind in (WRITE, WRITE_ACK, READ, READ_ANSWER, SCAN, SCAN_ANSWER, 0x18, 0x1F, 0x20, 0xFF):
            head = pack_head(kind, space=0, batch=random.getrandbits(64), epoch=Epoch(1))
            # The first four bytes are a count that does not match the payload.
            frames += [head + b"\xff\xff\xff\x7f" + random.randbytes(random.randrange(64)) for _ in range(100)]
        for begin in range(0, len(frames), 100):
            stranger.send_frames(frames[begin : begin + 100])
        assert _count_after(cluster, "kvbus_peer_protocol_errors_total", before, len(frames)) == len(frames)


def _one_sibling(context: bytes, *, flags: int = 0, counter: int = 1, value: bytes = b"v") -> bytes:
    dot = pack("<IQQ", 2, 5, counter)
    return b"\x01\x01\x00" + dot + pack("<QBII", 1, flags, len(context), len(value)) + context + value


def test_a_broken_record_is_refused_and_its_key_stays_readable(cluster: LocalCluster, stranger: WireSocket) -> None:
    entry = pack("<IQQ", 1, 1, 1)
    contexts = [b"garbage!", b"\x01\x01\x00\x00\x00", b"\x01\x09\x00\x00\x00" + entry, b"\x02\x01\x00\x00\x00" + entry]
    contexts += [b"\x01\x01\x00\x00\x00" + pack("<IQQ", 1, 1, 0), b"\x01\x02\x00\x00\x00" + entry + entry]
    records = [_one_sibling(context) for context in contexts]
    records += [b"", b"\x01", b"\x01\x02\x00", b"\xff" * 60, _one_sibling(b"", counter=0), _one_sibling(b"", flags=9)]
    records += [_one_sibling(b"") + b"more", _one_sibling(b"")[:-1], b"\x01\xff\xff" + b"\x00" * 60]
    before = cluster.metric("n1", "kvbus_peer_protocol_errors_total")
    with _in_place_of(cluster, stranger, "n3"):
        for number, record in enumerate(records):
            key = _engine_key(cluster, b"poison-%d" % number)
            head = pack_head(WRITE, space=0, batch=number, epoch=Epoch(1)) + bytes(16)
            frame = head + pack_column([key]) + pack_column([record])
            stranger.send_frames([frame])
        assert _count_after(cluster, "kvbus_peer_protocol_errors_total", before, len(records)) == len(records)
    with cluster.connect("n1") as wire:
        for number in range(len(records)):
            assert wire.code(op="get", key=b"poison-%d" % number, r=1) == "ok"
            assert wire.ask(op="get", key=b"poison-%d" % number, r=1)["values"] == []
            assert wire.code(op="put", key=b"poison-%d" % number, value=b"v", w=1) == "ok"
        assert wire.code(op="scan", with_values=True, r=1) == "ok"
    assert cluster.metric("n1", "kvbus_peer_protocol_errors_total") - before == len(records)


def test_an_engine_key_without_a_user_key_is_refused(cluster: LocalCluster, stranger: WireSocket) -> None:
    errors = cluster.metric("n1", "kvbus_peer_protocol_errors_total")
    with _in_place_of(cluster, stranger, "n2"):
        for key in (b"", b"abc", _engine_key(cluster, b"")):
            payload = pack_column([key]) + pack_column([_one_sibling(b"")])
            stranger.send_frames([pack_head(WRITE, space=0, batch=1, epoch=Epoch(1)) + bytes(16) + payload])
        assert _count_after(cluster, "kvbus_peer_protocol_errors_total", errors, 3) == 3
    with Client(cluster.node("n1").client, routing="direct") as client:
        assert b"" not in [entry.key for entry in client.scan(r=1)]


def test_forged_replies_to_in_flight_requests_yield_only_expected_codes(
    cluster: LocalCluster, stranger: WireSocket
) -> None:
    """The impostor holds n3's link, so n3 gets no requests and the impostor replies in its place."""
    _take_the_place_of(cluster, stranger, "n3")
    incarnation = _hello(cluster, "n1").incarnation
    lies: list[bytes] = []
    for number in range(400):
        batch = (incarnation << EPOCH_BITS) + number
        for kind, payload in (
            (READ_ANSWER, pack_column([_one_sibling(b"garbage!")])),
            (READ_ANSWER, pack_column([b"\xff" * 40])),
            (SCAN_ANSWER, pack_column([]) + pack_column([])),
            (SCAN_ANSWER, pack_column([b"\0" * 6]) + pack_column([b"\xff" * 40])),
            (WRITE_ACK, pack("<3I", 2, 0, 4_000_000_000)),
            (FORWARD_ANSWER, b"\xa1\x62ok\xf5"),
        ):
            lies.append(pack_head(kind, space=0, batch=batch, epoch=Epoch(1)) + payload)
    with cluster.connect("n1") as wire:
        for number in range(60):
            wire.send(op="get", key=b"lie-%d" % number, r=3, deadline_ms=1000)
            wire.send(op="put", key=b"lie-%d" % number, value=b"v", w=3, deadline_ms=1000)
            wire.send(op="scan", prefix=b"lie-", r=3, deadline_ms=1000)
            stranger.send_frames(lies[number * 40 : (number + 1) * 40])
        for _ in range(180):
            # An empty SCAN_ANSWER that is not the last one reports a corrupt replica.
            assert code_of(wire.receive()) in ("ok", "timeout", "no_quorum", "corrupt", "overloaded")
