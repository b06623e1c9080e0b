"""``kvbus load redis://…`` against a Redis server on loopback."""

import json
from contextlib import closing

import pytest
import redis

from kvbus.transfer import redis_source
from kvbus.transfer.redis_server import RedisServer
from kvbus.transfer.redis_source import RedisSource, Target
from tests.live.certificates import write_certificates
from tests.live.cluster_commands import run_on
from tests.live.local_cluster import local_cluster
from tests.live.ports import free_base_port
from tests.live.redis_gateway import PATIENT, need, redis_gateway, running

PASSWORD = "s3cret-word"
BINARY = b"\xff\x00\r\n"


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with local_cluster(tmp_path_factory.mktemp("load")) as cluster:
        yield cluster


@pytest.fixture
def source(nodes, tmp_path):
    """Yield a client of database 2. Its ``url`` and ``tls_url`` are for a user that can only read."""
    need("redis-server")
    port = free_base_port(3)
    write_certificates(tmp_path)
    options = (
        f"--bind 127.0.0.1 --port {port} --tls-port {port + 1} --tls-cert-file crt --tls-key-file key "
        f"--tls-auth-clients no --requirepass admin --user reader on >{PASSWORD} ~* +@read +select +info"
    )
    with running(["redis-server", *options.split()], cwd=tmp_path) as server:
        assert any("Ready to accept" in line for line in server.stdout)
        with redis.Redis("127.0.0.1", port, 2, "admin") as client:
            client.url = f"redis://reader:{PASSWORD}@127.0.0.1:{port}/2"
            client.tls_url = f"rediss://reader:{PASSWORD}@127.0.0.1:{port + 1}/2"
            yield client


def load(nodes, *arguments, code):
    done = run_on(nodes, "load", *arguments, code=code)
    assert "s3cret" not in done.stdout + done.stderr
    return done


def test_keys_read_the_same_through_the_gateway_after_each_load(nodes, source, tmp_path):
    source.mset({BINARY: BINARY, "empty": "", "largest": b"x" * (1 << 20)})
    source.hset("hash", mapping={BINARY: "", "": BINARY, "old": 1})
    source.sadd("set", BINARY, "", 7)
    for key in (BINARY, "hash", "set"):
        source.expire(key, 1000)
    with redis_gateway(nodes.addresses, "--db", "0=moved", "--create", *PATIENT) as gateway, gateway.client() as copy:
        for url in (source.url, f"{source.tls_url}?ssl_ca_certs={tmp_path}/ca.crt"):
            assert load(nodes, url, "--ks", "moved", code=0).stdout.startswith("5 keys loaded")
            for key in source.scan_iter():
                read = {b"string": "GET", b"hash": "HGETALL", b"set": "SMEMBERS"}[source.type(key)]
                assert copy.execute_command(read, key) == source.execute_command(read, key)
                assert copy.ttl(key) == pytest.approx(source.ttl(key), rel=0.01)
            source.hdel("hash", "old")
            source.persist("set")


def test_keys_that_cannot_be_copied_are_listed_by_type_and_size(nodes, source):
    source.mset({"fine": 1, "": "abc", "large": "x" * 20_000})
    source.rpush("jobs", 1, 2)
    source.sadd("set", 1)
    report = json.loads(load(nodes, source.url, "-o", "json", code=1).stdout)
    assert report["loaded"] == 1
    assert [(each["type"], *each["largest"]) for each in report["skipped"]] == [
        ("list", {"key": "jobs", "items": 2}),
        ("set", {"key": "set", "items": 1}),
        ("string", {"key": "", "bytes": 3}),
        ("string", {"key": "large", "bytes": 20_000}),
    ]


def test_other_databases_with_keys_are_named(nodes, source):
    source.set("key", 1)
    assert "only database" not in load(nodes, source.url, code=0).stderr
    done = load(nodes, source.url.removesuffix("/2"), code=0)
    assert "only database 0 is copied, but these have keys too: 2;" in done.stderr


def test_values_are_read_in_small_chunks_and_oversized_ones_not_at_all(source):
    for number in range(10):
        source.set(f"string{number}", b"x" * 1_000_000)
        source.hset(f"hash{number}", "f", b"x" * 1_000_000)
    source.setrange("huge string", 30_000_000, "x")
    source.hset("huge hash", "f", b"x" * 30_000_000)
    with closing(RedisServer(source.url)) as server:
        sizes = list(map(len, RedisSource(server, Target("k", True, 1024, 1 << 20, 1 << 20)).chunks()))
    assert (sum(sizes), max(sizes)) == (20, 4)
    assert source.info()["total_net_output_bytes"] < 21_000_000


def test_each_mistake_gets_its_remedy_and_never_shows_the_password(nodes, source, tmp_path):
    source.save()
    for given, remedy in {
        source.url.replace("word", "wrong"): "check the user and the password",
        source.url.replace("-word", "/word"): "percent-encoded",
        source.url.replace("://", ":/"): "write redis://",
        source.url + "x": "a number as DB",
        source.url + "99": "check the database number",
        source.url + "?decode_responses=1": "unknown option",
        source.tls_url: "ssl_ca_certs",
        source.tls_url.replace("127.0.0.1", "localhost") + f"?ssl_ca_certs={tmp_path}/ca.crt": "Hostname mismatch",
        source.tls_url + "?ssl_ca_certs=missing": "ssl_ca_certs",
        str(tmp_path / "dump.rdb"): "kvbus load redis://",
    }.items():
        assert remedy in load(nodes, given, code=1).stderr
    assert "kvbus keyspace add none" in load(nodes, source.url, "--ks", "none", code=1).stderr
    assert "extra argument" in load(nodes, "keyspace", source.url, code=2).stderr


def chunk_sizes(url, collection_bytes=1 << 20):
    with closing(RedisServer(url)) as server:
        return list(map(len, RedisSource(server, Target("k", True, 1024, 1 << 20, collection_bytes)).chunks()))


@pytest.mark.parametrize(("keys", "value_bytes", "chunks"), [(600, 10, 4), (16, 1_000_000, 5)])
def test_chunks_follow_the_sizes_that_were_read_if_the_source_refuses_memory(source, keys, value_bytes, chunks):
    source.execute_command("ACL SETUSER reader -memory")
    for number in range(keys):
        source.hset(f"hash{number}", "f", b"x" * value_bytes)
    sizes = chunk_sizes(source.url)
    assert (sum(sizes), len(sizes)) == (keys, chunks)


def test_size_of_a_collection_is_measured_if_it_occupies_much_memory(source, monkeypatch):
    """A drained set or hash can keep its large table. The smaller constants make every key look like that."""
    monkeypatch.setattr(redis_source, "_CHUNK_BYTES", 1)
    monkeypatch.setattr(redis_source, "_MEMORY_FACTOR", 1e-6)
    source.sadd("set", *range(50))
    source.hset("hash", mapping=dict.fromkeys(range(5), "v"))
    source.sadd("large set", b"x" * 1000)
    source.hset("large hash", "f", b"x" * 1000)
    assert sum(chunk_sizes(source.url, collection_bytes=1000)) == 2


def test_replica_without_its_primary_is_reported(nodes, source):
    source.replicaof("127.0.0.1", free_base_port(1))
    assert "replica that has lost its primary" in load(nodes, source.url, code=0).stderr
    source.config_set("replica-serve-stale-data", "no")
    assert "load from the primary" in load(nodes, source.url, code=1).stderr.splitlines()[-1]


@pytest.mark.parametrize("database", [0, 1])
def test_sentinel_is_recognised(nodes, tmp_path, database):
    need("redis-server")
    port = free_base_port(1)
    (tmp_path / "sentinel.conf").write_text(f"port {port}\nbind 127.0.0.1\n")
    with running(["redis-server", "sentinel.conf", "--sentinel"], cwd=tmp_path) as server:
        assert any("Sentinel ID" in line for line in server.stdout)
        assert "is a Sentinel" in load(nodes, f"redis://127.0.0.1:{port}/{database}", code=1).stderr


def test_server_that_is_loading_its_data_asks_for_patience(nodes, source, tmp_path):
    source.mset(dict.fromkeys(range(3000), "v"))
    source.save()
    port = free_base_port(1)
    options = f"--bind 127.0.0.1 --port {port} --key-load-delay 20000 --loading-process-events-interval-bytes 1024"
    with running(["redis-server", *options.split()], cwd=tmp_path) as server:
        assert any("Loading RDB" in line for line in server.stdout)
        assert "wait until it has loaded" in load(nodes, f"redis://127.0.0.1:{port}/0", code=1).stderr


def test_hash_whose_fields_expire_is_skipped(source, monkeypatch):
    """The replies of Redis 7.4 about the TTLs of fields are injected, because the server may be older."""
    source.hset("session", mapping={"user": "anna", "token": "t"})
    source.hset("profile", "name", "Anna")
    replies = {
        ("INFO",): b"db2:keys=2,expires=0,avg_ttl=0,subexpiry=1",
        ("HPTTL", b"session", "FIELDS", 2, b"user", b"token"): [-1, 600_000],
        ("HPTTL", b"profile", "FIELDS", 1, b"name"): [-1],
    }
    with closing(RedisServer(source.url)) as server:
        real = server.pipeline
        monkeypatch.setattr(server, "pipeline", lambda commands: [*map(replies.get, commands, real(commands))])
        (reader := RedisSource(server, Target("k", True, 1024, 1 << 20, 1 << 20))).describe()
        assert [record.key for chunk in reader.chunks() for record in chunk] == [b"profile"]
    assert [group.largest for group in reader.skipped.values()] == [[(2, b"session")]]
