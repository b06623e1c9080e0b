"""A real node and a real gateway with 512 MiB each refuse the widest and the deepest input quickly."""

import resource
import sys
from contextlib import contextmanager, suppress
from dataclasses import replace

import cbor2
import pytest
import redis
import zmq

from kvbus import Client, TypedValue
from kvbus.cluster.paxos import DOCUMENT
from kvbus.gateway.settings import Address
from kvbus.wire.cbor import ARRAY, head
from kvbus.wire.hello import Hello
from kvbus.wire.peer_frames import MAX_FRAME_BYTES, OUTDATED, PEER_PROTOCOL_VERSION, REFUSED
from tests.live.http_gateway import Http
from tests.live.local_cluster import local_cluster
from tests.live.processes import children, cpu_seconds, peak_mib
from tests.live.redis_gateway import PATIENT, running

pytestmark = pytest.mark.slow

KEYSPACES = '[keyspaces.default]\nmode = "cp"\nplacement = "one"\ntyped = true\nvalue_bytes = 1048576\n'
CAP_MIB = 512
ROOM = (16 << 20) - 100
BODIES = {
    "arrays": lambda: head(ARRAY, ROOM) + b"\x80" * ROOM,
    "maps": lambda: b"\x9f" + b"\xa0" * ROOM + b"\xff",
    "strings": lambda: b"\x9f" + b"\x42ab" * (ROOM // 3) + b"\xff",
    "pairs": lambda: b"\x9f" + b"\x82\x40\x40" * (ROOM // 3) + b"\xff",
    "tags": lambda: b"\x9f" + b"\xd8\x40\x40" * (ROOM // 3) + b"\xff",
    "map keys": lambda: b"\xbf" + b"".join(b"\x43%b\0" % n.to_bytes(3) for n in range(ROOM // 5)) + b"\xff",
    "sets": lambda: b"\x9f" + (b"\xa1\x63add\x87" + b"\x40" * 7) * (ROOM // 13) + b"\xff",
    "string chunks": lambda: b"\x5f" + b"\x40" * ROOM + b"\xff",
}


def capped(pid):
    resource.prlimit(pid, resource.RLIMIT_DATA, (CAP_MIB << 20, CAP_MIB << 20))
    return pid


@contextmanager
def cheap(pid):
    processes = [pid, *children(pid)]
    before = {each: cpu_seconds(each) for each in processes}
    yield
    seconds = 0.0
    for each in processes:
        # A script worker that exceeds its time is killed.
        with suppress(FileNotFoundError, ProcessLookupError):
            seconds += cpu_seconds(each) - before[each]
    print(f"{seconds:.2f} s of CPU time, peak {peak_mib(pid)} MiB")
    assert seconds < 0.5
    assert peak_mib(pid) < CAP_MIB


@contextmanager
def dealer(address):
    with zmq.Context() as context, context.socket(zmq.DEALER) as opened:
        opened.linger, opened.rcvtimeo = 0, 30_000
        opened.connect(address)
        yield opened


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with local_cluster(tmp_path_factory.mktemp("wide") / "kv", nodes=1, settings=KEYSPACES) as cluster:
        capped(cluster.node("n1").pid)
        yield cluster


@pytest.fixture(scope="module")
def gateway(nodes):
    listeners = ("--redis", "127.0.0.1:0", "--http", "127.0.0.1:0")
    with running([sys.executable, "-m", "kvbus", "gateway", *listeners, "--dir", nodes.folder, *PATIENT]) as process:
        lines = sorted(process.stdout.readline() for _ in range(2))
        http_port, redis_port = (int(line.rpartition(":")[2]) for line in lines)
        with redis.Redis("127.0.0.1", redis_port, socket_timeout=30) as client:
            assert client.eval("return 1", 0) == 1
            yield capped(process.pid), client, Http(Address("127.0.0.1", http_port))


@pytest.mark.parametrize("kind", BODIES)
def test_node_refuses_a_request(nodes, kind):
    body = b"\xa3\x62id\x07\x62op\x63put\x65value" + BODIES[kind]()
    with dealer(nodes.addresses[0]) as client, cheap(nodes.node("n1").pid):
        client.send(body)
        reply = cbor2.loads(client.recv())
    assert (reply["id"], reply["error"]["code"]) == (7, "too_large")


@pytest.mark.parametrize(
    ("name", "item"),
    [
        *(("members", item) for item in (b"\x40", b"\x41a", b"\x42ab", b"\xd8\x40\x40")),
        *(("fields", item) for item in (b"\x82\x40\x40", b"\x82\x42ab\x40")),
        ("deep", b"\x81"),
    ],
)
def test_node_refuses_a_typed_batch_with_a_malformed_end(nodes, name, item):
    length = ROOM // len(item) // 100 - 20
    values = (b"\xa1" + cbor2.dumps(name) + head(ARRAY, length) + item * length) * 100 + b"\x05"
    start = cbor2.dumps({"id": 7, "op": "mput", "keys": [b"k"] * 101, "values": None})[:-1]
    with dealer(nodes.addresses[0]) as client, cheap(nodes.node("n1").pid):
        client.send(start + head(ARRAY, 101) + values)
        assert cbor2.loads(client.recv())["error"]["code"] == "bad_request"


@pytest.mark.parametrize("item", [b"[],", b"0,", b"["])
def test_node_refuses_the_frames_of_an_unknown_peer(nodes, item):
    with Client(nodes.addresses) as client:
        name = client.hello()["cluster"]
    hello = Hello(
        version=PEER_PROTOCOL_VERSION, cluster=name, name="", node_id="", incarnation=1, epoch=9, agreement=""
    )
    wide = b"[" + item * ((MAX_FRAME_BYTES - 2) // len(item))
    with dealer(nodes.node("n1").peer) as peer, cheap(nodes.node("n1").pid):
        peer.send(replace(hello, name="stranger").encode())
        assert [peer.recv()[0] for _ in range(2)] == [REFUSED, OUTDATED]
        peer.send(bytes([DOCUMENT]) + wide)
        peer.send(b"\x01\xa1\x60\x9f" + b"\x80" * 65_000 + b"\xff")
        assert peer.recv()[0] == REFUSED


def test_largest_set_is_still_accepted(nodes):
    members = frozenset(number.to_bytes(3) for number in range(440_000))
    with Client(nodes.addresses, deadline_ms=60_000) as client:
        assert client.put("largest", TypedValue(members=members)).rev
        client.put_many([(f"{number}".ljust(1024), bytes(10_240)) for number in range(1024)], raise_on_error=True)


@pytest.mark.parametrize("arguments", [[b""] * 350_000, [bytes(64)] * 32_767], ids=["items", "bytes"])
def test_gateway_refuses_a_redis_request(gateway, arguments):
    pid, client, _ = gateway
    with cheap(pid):
        error, pong = client.pipeline(transaction=False).delete(*arguments).ping().execute(raise_on_error=False)
    assert ("a request may have" in str(error), pong) == (True, True)


@pytest.mark.parametrize("item", ["[],", "{},", "0,", "["])
def test_gateway_refuses_json_in_a_script(gateway, item):
    pid, client, _ = gateway
    client.eval("return 1", 0)
    script = "local text = string.rep(ARGV[1], 1000); return cjson.decode('[' .. string.rep(text, 5000) .. '0]')"
    with cheap(pid), pytest.raises(redis.ResponseError, match=r"CPU time|memory|nested"):
        client.eval(script, 0, item)


def test_gateway_refuses_too_many_http_headers(gateway):
    pid, _, http = gateway
    with cheap(pid), http.raw() as raw, raw.makefile("rb") as response:
        with suppress(ConnectionError):
            raw.sendall(b"PUT /v1/kv/default/k HTTP/1.1\r\nhost: localhost\r\n" + b"a:\r\n" * 60_000 + b"\r\n")
        assert response.readline().split()[1] == b"431"


@pytest.mark.parametrize("size", [1, 4])
@pytest.mark.parametrize(("excess", "end", "status"), [(1, b"0", b"413"), (0, b"?", b"400")])
def test_gateway_refuses_a_body_in_tiny_chunks(gateway, size, excess, end, status):
    pid, _, http = gateway
    start = b"PUT /v1/kv/default/k HTTP/1.1\r\nhost: localhost\r\ntransfer-encoding: chunked\r\n\r\n"
    with cheap(pid), http.raw() as raw, raw.makefile("rb") as response:
        raw.sendall(start + b"%d\r\n%b\r\n" % (size, b"a" * size) * ((1 << 20) // size + excess) + end + b"\r\n\r\n")
        assert response.readline().split()[1] == status


def test_value_may_arrive_in_tiny_chunks(gateway):
    _, _, http = gateway
    assert http("PUT", "/v1/kv/default/k", iter([b"a"] * 40_000)).status == 204
