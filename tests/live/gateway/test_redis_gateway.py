"""Unchanged Redis clients and real sockets against one gateway process and a secured single-node cluster."""

import json
import os
import shlex
import socket
from pathlib import Path
from time import sleep

import pytest
import redis

from tests.live.local_cluster import local_cluster, run_kvbus
from tests.live.processes import status_bytes
from tests.live.redis_gateway import (
    PATIENT,
    Visitor,
    express_server,
    ioredis_command,
    need,
    redis_gateway,
)
from tests.programs import output_of
from tests.tidy.tree import CHECKOUT

KEYSPACES = '[keyspaces.default]\nmode = "cp"\nplacement = "one"\ntyped = true\n'


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    folder = tmp_path_factory.mktemp("redis")
    for arguments in ([], ["reader", "--role", "read"]):
        assert run_kvbus("keygen", *arguments, "--keys", str(folder / "keys")).returncode == 0
    with local_cluster(folder, nodes=1, settings=KEYSPACES, secure=True) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def gateway(nodes):
    with redis_gateway(nodes.addresses, *PATIENT, key=str(nodes.folder / "keys/admin.key")) as running:
        yield running


def test_redis_cli_prints_the_transcript_of_the_manual(gateway):
    steps = gateway.example("console").split("$ redis-cli ")[1:]
    assert steps
    for step in steps:
        arguments, _, printed = step.partition("\n")
        assert output_of(*gateway.command("redis-cli", "--no-raw", *shlex.split(arguments))) == printed.strip()


def test_redis_cli_loads_a_pipe_and_scans_it(gateway):
    lines = "".join(f"SET piped:{number} v\r\n" for number in range(300))
    assert output_of(*gateway.command("redis-cli", "--pipe"), input=lines).endswith("errors: 0, replies: 300")
    assert len(output_of(*gateway.command("redis-cli", "-3", "--scan", "--pattern", "piped:*")).split()) == 300


def test_redis_benchmark_runs(gateway):
    options = ("-t", "ping,set,get,incr,sadd,hset,spop,mset", "-n", "200", "-c", "4", "-P", "10", "--csv")
    assert len(output_of(*gateway.command("redis-benchmark", *options)).splitlines()) == 1 + 9


@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_py_works(gateway, protocol):
    with gateway.client(protocol=protocol, client_name="shop") as client:
        client.delete("cart", "user", "stock")
        assert client.pipeline().sadd("cart", "fig").hset("user", "name", "anna").set("stock", 3).execute() == [1, 1, 1]
        assert (client.smembers("cart"), client.hgetall("user")) == ({b"fig"}, {b"name": b"anna"})
        with client.pipeline() as transaction:
            transaction.watch("stock")
            client.decr("stock")
            transaction.multi()
            with pytest.raises(redis.WatchError):
                transaction.set("stock", 0).execute()
        with pytest.raises(redis.ResponseError, match="value_bytes"):
            client.set("page", b"x" * 100_000)
        assert (client.get("stock"), client.info()["server_name"]) == (b"2", "kvbus")


def test_scripts_run_under_the_role_of_their_connection(nodes, gateway):
    with (
        redis_gateway(nodes.addresses, *PATIENT, key=str(nodes.folder / "keys/reader.key")) as read_only,
        read_only.client() as reader,
        gateway.client() as writer,
    ):
        assert writer.eval("return redis.call('MSET', KEYS[1], 1, 'second', 2)", 1, "first") == b"OK"
        assert reader.eval("return redis.call('MGET', KEYS[1], 'second')", 1, "first") == [b"1", b"2"]
        with pytest.raises(redis.exceptions.NoPermissionError, match="has the role read"):
            reader.eval("return redis.call('INCR', KEYS[1])", 1, "first")
        assert writer.get("first") == b"1"


def test_ioredis_works(gateway):
    assert json.loads(output_of(*ioredis_command(gateway), input="")) == {"rounds": 1, "errors": []}


def test_express_example_keeps_sessions_apart(gateway):
    with express_server(gateway) as port:
        anna, ben = Visitor(port), Visitor(port)
        assert [anna.visit(), anna.visit(), ben.visit(), anna.visit()] == [1, 2, 1, 3]


@pytest.mark.long
def test_go_example_holds_and_releases_a_lock(gateway, tmp_path):
    need("go")
    if not Path("/usr/share/gocode/src/github.com/gomodule/redigo").is_dir():
        pytest.skip("install redigo (Debian: golang-github-gomodule-redigo-dev)")
    program = (CHECKOUT / "examples/go/redis_lock.go").read_text(encoding="utf-8")
    (tmp_path / "lock.go").write_text(program.replace("127.0.0.1:6379", f"127.0.0.1:{gateway.port}"), encoding="utf-8")
    environment = {**os.environ, "GOPATH": "/usr/share/gocode", "GO111MODULE": "off"}
    for _ in range(2):
        assert output_of("go", "run", "lock.go", cwd=tmp_path, env=environment) == "holding the lock\nreleased: true"


def test_client_that_never_reads_takes_bounded_memory_and_blocks_nobody(gateway):
    with gateway.client() as client, socket.create_connection(("127.0.0.1", gateway.port), timeout=1) as deaf:
        client.set("large", b"x" * 10_000)
        before = status_bytes(gateway.process.pid)
        with pytest.raises(TimeoutError):
            deaf.sendall(b"GET large\r\n" * 5_000_000)
        assert client.incr("others") == 1
        assert status_bytes(gateway.process.pid) - before < 100 << 20
        # The connection continues as soon as its client reads.
        deaf.settimeout(30)
        with deaf.makefile("rb") as replies:
            assert replies.read(4000 * 10_010) == b"$10000\r\n%b\r\n" % (b"x" * 10_000) * 4000


@pytest.mark.long
def test_client_that_never_reads_is_disconnected(gateway):
    with gateway.client() as client, socket.create_connection(("127.0.0.1", gateway.port), timeout=100) as deaf:
        client.set("large", b"x" * 10_000)
        with pytest.raises(ConnectionError):
            deaf.sendall(b"GET large\r\n" * 5_000_000)
    sleep(0.5)
    assert "redis_client_stalled" in gateway.log.read_text(encoding="utf-8")


def test_commands_beside_an_oversized_one_are_applied_once(gateway):
    with redis.Redis("127.0.0.1", gateway.port, socket_timeout=30) as client:
        pipeline = client.pipeline(transaction=False).incr("views").set("page", bytes(4_000_000)).incr("views")
        first, error, last = pipeline.execute(raise_on_error=False)
    assert (first, last) == (1, 2)
    assert "value_bytes" in str(error)
    assert "request_size" in gateway.log.read_text(encoding="utf-8")


def test_password_over_tls_selects_a_role(nodes, tmp_path):
    need("openssl")
    certificate, key, users = (str(tmp_path / name) for name in ("tls.crt", "tls.key", "users.toml"))
    request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=gateway"
    output_of(
        "openssl", *request.split(), "-addext", "subjectAltName=IP:127.0.0.1", "-keyout", key, "-out", certificate
    )
    admin, reader = (nodes.folder / "keys" / name for name in ("admin.key", "reader.key"))
    Path(users).touch(0o600)
    Path(users).write_text(
        f'[shop]\npassword = "{"w" * 16}"\nkey = "{admin}"\n[reports]\npassword = "{"r" * 16}"\nkey = "{reader}"\n',
        encoding="utf-8",
    )
    options = ("--tls-cert", certificate, "--tls-key", key, "--users", users)
    tls = {"ssl": True, "ssl_ca_certs": certificate}
    with (
        redis_gateway(nodes.addresses, *PATIENT, *options) as gateway,
        gateway.client(password="w" * 16, **tls) as shop,
        gateway.client(username="reports", password="r" * 16, **tls) as reports,
        gateway.client(**tls) as stranger,
    ):
        assert shop.set("price", 5)
        for write in (("SET", "price", 6), ("INCR", "price"), ("DEL", "price"), ("EXPIRE", "price", 0)):
            with pytest.raises(redis.exceptions.NoPermissionError):
                reports.execute_command(*write)
        assert reports.pipeline().get("price").get("other").execute() == [b"5", None]
        with pytest.raises(redis.AuthenticationError):
            stranger.get("price")
