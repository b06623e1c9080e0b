"""The gateway's HTTP API on a secured cluster."""

import json
import os
import re
import secrets
import shutil
import signal
import socket
import ssl
import subprocess
import sys
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from urllib.parse import quote

import pytest

from kvbus import Client
from kvbus.errors import ConfigError
from kvbus.gateway.http import connection, watches
from kvbus.gateway.settings import Address
from tests.live import polling
from tests.live.http_fuzzer import fuzz
from tests.live.http_gateway import Http, http_gateway
from tests.live.local_cluster import local_cluster, run_kvbus
from tests.programs import output_of
from tests.tidy.tree import CHECKOUT

KEYSPACES = """
[keyspaces.ledger]
mode = "cp"
placement = "one"
[keyspaces.cache]
conflicts = "newest"
[keyspaces.shop]
typed = true
"""
PAGE = (CHECKOUT / "docs/guides/gateway.md").read_text(encoding="utf-8")
wait_for = partial(polling.wait_for, seconds=30, pause_seconds=0.02)


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    folder = tmp_path_factory.mktemp("gateway")
    for arguments in ([], ["reader", "--role", "read"], ["shop", "--role", "write", "--ks", "cache"]):
        assert run_kvbus("keygen", *arguments, "--keys", str(folder / "keys")).returncode == 0
    with local_cluster(folder, settings=KEYSPACES, secure=True) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def admin(secured):
    return {"nodes": secured.addresses, "key": secured.folder / "keys" / "admin.key"}


@pytest.fixture(scope="module")
def http(admin):
    with http_gateway(**admin, hosts=["gateway"]) as gateway:
        wait_for(lambda: gateway("PUT", "/v1/kv/ledger/ready", b"").status == 204)
        yield gateway


def next_event(response):
    name, data, _ = (response.readline().decode().strip() for _ in range(3))
    return name.removeprefix("event: "), json.loads(data.removeprefix("data: "))


@pytest.mark.parametrize("keyspace", ["default", "ledger", "cache", "shop"])
@pytest.mark.parametrize("key", [b"plain/a//b/", b"\xff\0\n+ %?#", "größe".encode(), b"k" * 1024])
def test_any_bytes_round_trip_and_python_sees_them(http, admin, keyspace, key):
    path, value = f"/v1/kv/{keyspace}/{quote(key, safe='/+')}", b"<html>\xff\0"
    assert http("PUT", f"{path}?ttl_ms=600000", value, content_type="text/html").status == 204
    read = http("GET", path)
    assert (read.status, read.body, read.headers["Content-Type"]) == (200, value, "application/octet-stream")
    assert read.headers["X-Content-Type-Options"] == "nosniff"
    assert 0 < int(read.headers["Kvbus-TTL-Ms"]) <= 600_000
    assert http("HEAD", path).headers["Content-Length"] == str(len(value))
    with Client(admin["nodes"], key=admin["key"], keyspace=keyspace) as client:
        assert client.get(key).value == value
    assert http("DELETE", path).status == 204
    assert http("GET", path).failure == (404, "not_found")


def test_concurrent_ap_writes_are_a_300_that_its_context_resolves(http):
    path = "/v1/kv/default/siblings"
    absent = http("GET", path).headers["Kvbus-Context"]
    for value in (b"beer", b"\xff"):
        assert http("PUT", f"{path}?w=3", value, kvbus_context=absent).status == 204
    both = http("GET", path)
    assert (both.status, sorted(both.json["values"], key=str)) == (300, ["beer", {"b64": "/w=="}])
    http("PUT", path, b"merged", kvbus_context=both.headers["Kvbus-Context"])
    assert http("GET", path).body == b"merged"


def test_cp_conditions_are_compare_and_swap(http):
    path = "/v1/kv/ledger/lock"
    first = http("PUT", path, b"anna", if_none_match="*").headers["ETag"]
    lost = http("PUT", path, b"ben", if_none_match="*")
    assert (lost.failure, lost.headers["ETag"]) == ((412, "conflict"), first)
    second = http("PUT", path, b"", if_match=first).headers["ETag"]
    assert http("DELETE", path, if_match=first).status == 412
    assert http("GET", path)[::2] == (200, b"")
    assert http("DELETE", path, if_match=second).status == 204


def test_sets_and_maps_are_json_in_reads_listings_and_watches(http, admin):
    with Client(admin["nodes"], key=admin["key"], keyspace="shop") as client:
        client.add("t/set", "beer", b"\xff", ttl_ms=600_000)
        client.set_fields("t/map", {"city": "Oslo"})
    read = http("GET", "/v1/kv/shop/t/set")
    assert (read.status, read.headers["Content-Type"], read.headers["ETag"]) == (200, "application/json", None)
    assert (read.json, "Kvbus-TTL-Ms" in read.headers) == ({"values": [], "members": ["beer", {"b64": "/w=="}]}, True)
    assert http("GET", "/v1/kv/shop?prefix=t/map&with_values").json["entries"][0]["fields"] == [["city", "Oslo"]]
    with closing(http.open()) as stream:
        stream.request("GET", "/v1/watch/shop?prefix=t/map")
        with stream.getresponse() as events:
            assert next_event(events)[1] == {"key": "t/map", "values": [], "fields": [["city", "Oslo"]], "etag": None}
    assert http("POST", "/v1/incr/shop/t/set").failure == (409, "wrong_type")
    assert http("POST", "/v1/incr/shop/t/views?by=2&w=3").json == 2
    assert http("GET", "/v1/kv/shop/t/views").body == b"2"
    assert http("DELETE", "/v1/kv/shop/t/set").status == 204
    assert http("GET", "/v1/kv/shop/t/set").status == 404


def test_increment_with_an_id_is_applied_once(http):
    assert [http("POST", f"/v1/incr/ledger/n?{query}").json for query in ("", "by=5&id=a", "by=5&id=a")] == [1, 6, 6]


@pytest.mark.parametrize(
    ("line", "headers", "status", "words"),
    [
        ("PUT /v1/kv/default/no", {"if_none_match": "*"}, 422, "use a CP keyspace"),
        ("PUT /v1/kv/default/no", {"if_match": '"rev-1"'}, 422, "use a CP keyspace"),
        ("PUT /v1/kv/cache/no", {"kvbus_context": "ctx-"}, 422, "leave out Kvbus-Context"),
        ("PUT /v1/kv/shop/no", {"kvbus_context": "ctx-"}, 422, "leave out Kvbus-Context"),
        ("PUT /v1/kv/ledger/no", {"kvbus_context": "ctx-"}, 422, "as If-Match"),
        ("PUT /v1/kv/ledger/no?w=2", {"if_none_match": "*"}, 422, "leave out w"),
        ("PUT /v1/kv/ledger/no", {"if_match": "rev-0"}, 400, "with its quotes"),
        ("PUT /v1/kv/ledger/no", {"if_match": "*"}, 412, "If-Match"),
        ("POST /v1/incr/ledger/no", {"if_match": '"rev-7"'}, 400, "cannot check If-Match"),
        ("PUT /v1/kv/default/no?ttl=5", {}, 400, "valid: ttl_ms"),
        ("PUT /v1/kv/default/no?ttl_ms=0", {}, 400, "from 1 to"),
        ("PUT /v1/kv/default/no?w=4", {}, 400, "at most 3"),
        ("GET /v1/kv/default?pr=4", {}, 400, "at most 3"),
        ("PUT /v1/kv/default/no?w=1&w=2", {}, 400, "repeated"),
        ("PUT /v1/kv/default/", {}, 400, "1 to 1024 bytes"),
        ("PUT /v1/kv/Default/no", {}, 404, "cache, default, ledger"),
        ("POST /v1/kv/default/no", {}, 405, "GET, PUT, DELETE"),
        ("PUT /v1/kv/default/no", {"cookie": "a" * 40_000}, 431, "32768 bytes"),
        ("PUT /v1/kv/default/no", {"content_length": "99999999999"}, 413, "value_bytes"),
        ("PUT /v1/kv/default/no", {"origin": "http://shop.example"}, 403, "other origins"),
        ("PUT /v1/kv/default/no", {"origin": "http://127.0.0.1:1"}, 403, "other origins"),
        ("POST /v1/incr/ledger/no", {"origin": "null"}, 403, "other origins"),
        ("GET /v1/kv/default/no", {"sec_fetch_site": "same-site"}, 403, "other origins"),
        ("PUT /v1/kv/default/no", {"host": "a.example", "origin": "http://a.example"}, 403, "--allow-host"),
        ("GET /metrics", {"host": "127.0.0.1.example"}, 403, "--allow-host"),
    ],
)
def test_rejected_request_names_the_cause_and_writes_nothing(http, line, headers, status, words):
    answer = http(*line.split(), **headers)
    assert (answer.status, answer.json["error"]["definite"]) == (status, True)
    assert words in answer.json["error"]["message"]
    assert {http("GET", f"/v1/kv/{keyspace}/no").status for keyspace in ("default", "ledger", "cache")} == {404}


@pytest.mark.parametrize("host", ["LocalHost:80", "[::1]:80", "gateway.", "gateway:8080"])
def test_own_host_names_are_served(http, host):
    assert http("GET", "/v1/status", host=host, origin=f"http://{host}").json["nodes"][0]["name"] == "n1"


def test_chunked_body_is_stored_up_to_the_limit(http):
    assert http("PUT", "/v1/kv/default/chunks", iter([b"a" * 10_000, b"b" * 240])).status == 204
    assert http("PUT", "/v1/kv/default/chunks", iter([b"a" * 10_000, b"b" * 241])).failure == (413, "too_large")
    assert len(http("GET", "/v1/kv/default/chunks").body) == 10_240


def test_interrupted_upload_stores_nothing(http):
    with http.raw() as raw:
        raw.sendall(b"PUT /v1/kv/ledger/half HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\nhalf")
        raw.shutdown(socket.SHUT_WR)
        assert raw.recv(100) == b""
    assert http("GET", "/v1/kv/ledger/half").status == 404


@pytest.mark.parametrize("keyspace", ["default", "ledger"])
def test_cursor_lists_every_key_once(http, keyspace):
    keys = [f"list a/{number}" for number in range(7)]
    for key in keys:
        http("PUT", f"/v1/kv/{keyspace}/{quote(key)}", b"v")
    found, cursor = [], ""
    while cursor is not None:
        page = http("GET", f"/v1/kv/{keyspace}?prefix=list+a/&limit=3&with_values&cursor={cursor}").json
        assert len(page["entries"]) <= 3
        found, cursor = found + page["entries"], page["cursor"]
    assert sorted(found, key=str) == [{"key": key, "values": ["v"], "ttls_ms": [None]} for key in keys]


def test_watch_streams_changes_and_a_disconnect_frees_its_place(http, monkeypatch):
    monkeypatch.setattr(watches, "MAX_WATCHES", 1)
    tag = http("PUT", "/v1/kv/ledger/watched/a", b"1\n\nevent: x").headers["ETag"]
    with closing(http.open()) as stream:
        stream.request("GET", "/v1/watch/ledger?prefix=watched/")
        with stream.getresponse() as events:
            assert next_event(events) == ("change", {"key": "watched/a", "values": ["1\n\nevent: x"], "etag": tag})
            assert next_event(events) == ("synced", {})
            assert http("GET", "/v1/watch/ledger").failure == (503, "overloaded")
            http("DELETE", "/v1/kv/ledger/watched/a")
            assert next_event(events)[1]["values"] == []

    def can_watch():
        with closing(http.open()) as stream:
            stream.request("GET", "/v1/watch/ledger?prefix=watched/")
            with stream.getresponse() as events:
                return events.status == 200

    wait_for(can_watch)


def test_stalled_clients_are_disconnected_and_delay_nobody(admin, monkeypatch):
    monkeypatch.setattr(connection, "PATIENCE_SECONDS", 1.0)
    with http_gateway(**admin) as http, ExitStack() as stack:
        http("PUT", "/v1/kv/default/large", b"x" * 10_000)
        _, slow_head, slow_body = (stack.enter_context(http.raw()) for _ in range(3))
        slow_head.sendall(b"GET /v1/status HTTP/1.1\r\nHo")
        slow_body.sendall(b"PUT /v1/kv/default/slow HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\na")
        never_reads = stack.enter_context(http.raw())
        never_reads.sendall(b"GET /v1/kv/default/large HTTP/1.1\r\nHost: localhost\r\n\r\n" * 1500)
        assert http("GET", "/v1/kv/default/large").status == 200
        wait_for(lambda: b'kvbus_gateway_connections{protocol="http"} 1.0' in http("GET", "/metrics").body)
        served = re.search(rb'requests_total\{operation="get",protocol="http"\} (\d+)', http("GET", "/metrics").body)
        assert int(served[1]) < 1500


def test_passwords_select_roles_over_tls(secured, tmp_path):
    certificate, key, users = tmp_path / "tls.crt", tmp_path / "tls.key", secured.folder / "users.toml"
    subprocess.run(
        [
            *("openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=gateway"),
            *("-addext", "subjectAltName=IP:127.0.0.1", "-keyout", key, "-out", certificate),
        ],
        check=True,
        capture_output=True,
    )
    tables = [f'[{name}]\npassword = "{name * 4}"\nkey = "keys/{name}.key"\n' for name in ("reader", "shop")]
    users.write_text("".join(tables), encoding="utf-16")
    users.chmod(0o600)
    reader, shop = ({"authorization": f"Bearer {name * 4}"} for name in ("reader", "shop"))
    with http_gateway(secured.addresses, users=users, tls_cert=certificate, tls_key=key) as plain:
        https = Http(plain.address, ssl.create_default_context(cafile=certificate))
        assert https("GET", "/v1/status").failure == (401, "unauthenticated")
        assert https("GET", "/v1/status", authorization="Bearer " + "x" * 16).status == 401
        assert https("PUT", "/v1/kv/cache/role", b"v", host="any.example", **shop).status == 204
        assert https("GET", "/v1/kv/cache/role", **reader).body == b"v"
        assert https("DELETE", "/v1/kv/cache/role", **reader).failure == (403, "unauthorized")
        for path in ("/v1/kv/default/role", "/v1/kv/default", "/v1/watch/default"):
            assert https("GET", path, **shop).failure == (403, "unauthorized")
        with pytest.raises(ConnectionError):
            plain("GET", "/healthz")
    users.write_text(f'[nobody]\npassword = "{"x" * 16}"\n', encoding="utf-8")
    with pytest.raises(ConfigError, match=r"\[nobody\] key: .*requires credentials"):
        http_gateway(secured.addresses, users=users).__enter__()


def test_command_prints_its_address_and_sigterm_ends_an_open_watch(secured):
    command = [Path(sys.executable).with_name("kvbus"), "gateway", "--http", "0", "--dir", secured.folder]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            http = Http(Address.parse(process.stdout.readline().removeprefix("Listening on http://"), ""))
            with closing(http.open()) as stream:
                stream.request("GET", "/v1/watch/default?prefix=none")
                with stream.getresponse() as events:
                    process.send_signal(signal.SIGTERM)
                    assert events.read() in (b"", b"event: synced\ndata: {}\n\n")
            assert process.wait(20) == 0
        finally:
            process.kill()


def example(language, http):
    section = PAGE[PAGE.index("\n## HTTP\n") :]
    return re.search(rf"```{language}\n(.*?)```", section, re.DOTALL)[1].replace("127.0.0.1:8080", str(http.address))


def run(*command):
    if shutil.which(command[0]) is None:
        pytest.skip(f"{command[0]} is not installed")
    return output_of(*command, env={**os.environ, "no_proxy": "*"})


def test_curl_example_prints_its_transcript(http):
    for step in example("console", http).split("$ ")[1:]:
        command, _, printed = step.partition("\n")
        assert run("sh", "-c", command) == printed.strip()


def test_node_example_merges_siblings(http):
    for value in (b'["tea"]', b'["jam"]'):
        http("PUT", "/v1/kv/default/basket/anna?w=3", value, kvbus_context="ctx-")
    assert run("node", "--input-type=module", "-e", example("js", http)) == "beer, jam, tea"
    assert http("GET", "/v1/kv/default/basket/anna").status == 200


@pytest.mark.long
def test_go_example_holds_and_releases_a_lock(http, tmp_path):
    program = (CHECKOUT / "examples/go/http_lock.go").read_text(encoding="utf-8")
    (tmp_path / "lock.go").write_text(program.replace("127.0.0.1:8080", str(http.address)), encoding="utf-8")
    assert run("go", "run", str(tmp_path / "lock.go")) == "holding the lock\nreleased: 204 No Content"


def test_fuzzed_requests_cause_no_crash_or_hang(admin):
    seed = int(os.environ.get("KVBUS_FUZZ_SEED") or secrets.randbits(32))
    with http_gateway(**admin) as http:
        keyspaces = list(http("GET", "/v1/status").json["keyspaces"])
        print(f"KVBUS_FUZZ_SEED={seed}")
        statuses = fuzz(http, keyspaces, seed, float(os.environ.get("KVBUS_FUZZ_SECONDS", "2")))
        print(statuses.total(), dict(statuses))
        wait_for(lambda: b'kvbus_gateway_connections{protocol="http"} 1.0' in http("GET", "/metrics").body)
