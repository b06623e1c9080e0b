"""Conditions, request bodies and watch streams of the HTTP API, against a simulated cluster and without sockets."""

import asyncio
import json
from typing import NamedTuple

import pytest

from kvbus.client.api.watch import Change
from kvbus.gateway.http import keys
from kvbus.gateway.http.app import App
from kvbus.gateway.http.openapi import describe
from kvbus.gateway.http.watches import Watches
from kvbus.gateway.metrics import Metrics
from kvbus.gateway.users import User
from tests.sim.support.redis_gateway import STOPPED_CLOCK, AwaitableClient, simulated_cluster

KEY = "/v1/kv/one/k"


class Answer(NamedTuple):
    status: int
    headers: dict[str, str]
    body: bytes


class Http:
    """Calls the ASGI application, and asserts that the OpenAPI description has each status."""

    def __init__(self, client):
        self.client = AwaitableClient(client)
        user = User("shop", self.client, clock=STOPPED_CLOCK)
        self._operations = [keys.GET, keys.PUT, keys.DELETE, keys.INCR, Watches().operation]
        self._app = App(self._operations, {}, lambda _: user, None, Metrics())

    def __call__(self, method, target, body=b"", **headers):
        path, _, query = target.partition("?")
        scope = {
            "type": "http",
            "asgi": {"spec_version": "2.4"},
            "method": method,
            "path": path,
            "raw_path": path.encode(),
            "query_string": query.encode(),
            "headers": [(name.replace("_", "-").encode(), text.encode()) for name, text in headers.items()],
        }
        sent = []

        async def receive():
            return {"type": "http.request", "body": body}

        async def send(message):
            sent.append(message)

        asyncio.run(self._app(scope, receive, send))
        (operation,) = [each for each in self._operations if each.method == method and each.match(path.encode())]
        described = describe([operation], needs_password=False)["paths"][operation.path][method.lower()]
        assert str(sent[0]["status"]) in described["responses"]
        names = {name.decode(): text.decode() for name, text in sent[0]["headers"]}
        return Answer(sent[0]["status"], names, b"".join(each["body"] for each in sent[1:]))


@pytest.fixture(scope="module")
def client():
    with simulated_cluster().client(keyspace="one") as opened:
        opened.admin("keyspace", {"name": "default", "conflicts": "siblings"})
        yield opened


@pytest.fixture
def http(client):
    return Http(client)


@pytest.mark.parametrize("method", ["GET", "PUT", "DELETE"])
@pytest.mark.parametrize(
    ("if_match", "if_none_match", "failing"),
    [
        ("TAG", None, None),
        ("*", None, None),
        ('"rev-999", "a,b" ,, TAG', None, None),
        ('"rev-999"', None, "if_match"),
        ('"other"', None, "if_match"),
        ("W/TAG", None, None),
        (None, '"rev-999"', None),
        (None, "*", "if_none_match"),
        (None, "TAG", "if_none_match"),
        (None, '"other", W/TAG', "if_none_match"),
        ("TAG", '"rev-999"', None),
        ("TAG", "TAG", "if_none_match"),
        ('"rev-999"', "TAG", "if_match"),
    ],
)
def test_conditions_follow_rfc_9110_but_accept_weakened_tags(http, client, method, if_match, if_none_match, failing):
    tag = http("PUT", KEY, b"old").headers["etag"]
    given = {"if_match": if_match, "if_none_match": if_none_match}
    headers = {name: text.replace("TAG", tag) for name, text in given.items() if text}
    answer = http(method, KEY, b"new" if method == "PUT" else b"", **headers)
    if failing is None:
        expected = {"GET": (200, b"old"), "PUT": (204, b"new"), "DELETE": (204, None)}[method]
    else:
        expected = 304 if (method, failing) == ("GET", "if_none_match") else 412, b"old"
        assert answer.headers["etag"] == tag
    assert (answer.status, client.get("k").value) == expected
    assert answer.status != 304 or answer.body == b""


def test_conditions_on_a_missing_key(http):
    path = "/v1/kv/one/missing"
    absent = http("GET", path, if_match="*")
    assert absent.status == 404
    assert [http(method, path, if_match="*").status for method in ("PUT", "DELETE")] == [412, 412]
    assert http("PUT", path, if_match=f'"rev-999", {absent.headers["etag"]}').status == 204


def test_wildcard_is_checked_again_after_a_concurrent_write(http, client):
    client.put("k", "old")
    http.client.before["cas"] = lambda: client.put("k", "other")
    assert (http("PUT", KEY, b"new", if_match="*").status, client.get("k").value) == (204, b"new")
    http.client.before["cas"] = lambda: client.delete("k")
    assert (http("PUT", KEY, b"new", if_match="*").status, client.get("k").value) == (412, None)


def test_wildcard_matches_a_set(http, client):
    client.add("set", "beer", keyspace="typed")
    assert http("GET", "/v1/kv/typed/set", if_none_match="*").status == 304
    assert http("DELETE", "/v1/kv/typed/set", if_match="*").status == 204


def test_ap_keyspace_checks_conditions_only_for_reads(http):
    path = "/v1/kv/default/k"
    http("PUT", path, b"old")
    tag = http("GET", path).headers["etag"]
    assert [http("GET", path, if_none_match=each).status for each in (tag, '"ctx-"', "unquoted")] == [304, 200, 200]
    for headers in ({"if_match": "*"}, {"if_match": f"{tag}, {tag}"}, {"if_match": tag, "if_none_match": tag}):
        assert http("PUT", path, b"new", **headers).status == 422
    assert http("GET", path).body == b"old"


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
def test_ap_keyspace_refuses_its_own_etag_and_names_the_header_that_keeps_siblings(http, method):
    path = "/v1/kv/default/k"
    read = http("PUT", path, b"old").headers
    http("PUT", path, b"newer")
    body = b"outdated" * (method == "PUT")
    refused = http(method, path, body, if_match=read["etag"])
    assert (refused.status, b"Kvbus-Context" in refused.body) == (422, True)
    assert http(method, path, body, kvbus_context=read["kvbus-context"]).status == 204
    assert b"newer" in http("GET", path).body


def test_context_is_refused_wherever_it_would_be_ignored(http):
    assert "kvbus-context" not in http("PUT", KEY, b"1").headers
    for method, path, status in (("PUT", KEY, 422), ("PUT", "/v1/kv/typed/k", 422), ("POST", "/v1/incr/one/k", 400)):
        assert http(method, path, kvbus_context="ctx-").status == status
    assert [http("PUT", "/v1/kv/default/k", kvbus_context=each).status for each in ("", "null")] == [400, 400]


@pytest.mark.parametrize(
    ("method", "path", "headers", "status", "words"),
    [
        ("PUT", KEY, {"content_range": "bytes 1-1/2"}, 400, "Content-Range"),
        ("PUT", KEY, {"content_encoding": "gzip"}, 415, "Content-Encoding"),
        ("PUT", KEY, {"content_encoding": "UTF-8, br"}, 415, "Content-Encoding"),
        ("PUT", KEY, {"content_encoding": "base64"}, 415, "Content-Encoding"),
        ("DELETE", KEY, {"transfer_encoding": "chunked"}, 400, "takes no body"),
        ("POST", "/v1/incr/one/k", {"transfer_encoding": "chunked"}, 400, "takes no body"),
    ],
)
def test_body_that_cannot_be_honoured_is_refused(http, client, method, path, headers, status, words):
    client.put("k", "10")
    answer = http(method, path, b"5", **headers)
    assert (answer.status, client.get("k").value) == (status, b"10")
    assert words in json.loads(answer.body)["error"]["message"]


def test_headers_that_change_nothing_are_accepted(http):
    assert http("PUT", KEY, b"1", content_encoding="Identity").status == 204
    assert http("POST", "/v1/incr/one/k", transfer_encoding="chunked").body == b"2"


@pytest.mark.parametrize("name", ["UTF-8", "utf8", "ISO-8859-1", "windows-1252", "binary", "identity, US-ASCII"])
def test_character_set_in_content_encoding_is_ignored(http, client, name):
    assert http("PUT", KEY, b"caf\xc3\xa9", content_encoding=name).status == 204
    assert client.get("k").value == b"caf\xc3\xa9"


class ShortWatch:
    """A watch on one unchanging key, which ends after its first heartbeat."""

    def __init__(self, _prefix, *, initial, keyspace):
        self._changes = [Change(b"k", [b"v"], rev=1)] * initial + [Change(None)]

    async def __aenter__(self):
        return self

    async def __aiter__(self):
        for change in self._changes:
            yield change

    async def aclose(self):
        self._changes = []


def events(answer):
    blocks = answer.body.decode().split("\n\n")[:-1]
    return [dict(line.split(": ", 1) for line in block.split("\n")) for block in blocks]


def test_watch_tells_proxies_not_to_buffer(http):
    http.client.watch = ShortWatch
    assert http("GET", "/v1/watch/one").headers["x-accel-buffering"] == "no"


def test_watch_without_initial_values_catches_up_after_a_reconnection(http):
    http.client.watch, target = ShortWatch, "/v1/watch/one?initial=false"
    assert events(http("GET", target)) == [{"event": "synced", "data": "{}"}]
    (first,) = events(http("GET", target, accept="text/event-stream"))
    again = events(http("GET", target, accept="text/event-stream", last_event_id=first["id"]))
    assert [each["event"] for each in again] == ["reset", "change", "synced"]
