"""A seeded fuzzer for the gateway's HTTP parser paths: framing, paths, query strings, headers and bodies.

It mutates valid requests. Every complete or malformed request must get a response, and that response must not be an
internal error. To run it for longer than the tests do::

    KVBUS_FUZZ_SECONDS=600 pytest -s --timeout 0 tests/live/gateway/test_http_gateway.py -k fuzz

``KVBUS_FUZZ_SEED`` repeats the requests of an earlier run.
"""

import re
from collections import Counter
from contextlib import suppress
from random import Random
from time import monotonic

import h11

from tests.live.http_gateway import Http

_PATHS = (
    b"/v1/kv/%s/fuzz/a", b"/v1/kv/%s/fuzz/%%ff%%00", b"/v1/kv/%s", b"/v1/kv/%s/", b"/v1/incr/%s/fuzz/n",
    b"/v1/watch/%s", b"/v1/status#%s", b"/v1/openapi.json?%s", b"/healthz?%s", b"/metrics?%s", b"http://a/%s",
)  # fmt: skip
_PARAMETERS = (
    b"ttl_ms=1000", b"w=2", b"pw=9", b"r=3", b"pr=1", b"cl=all", b"stale=true", b"deadline_ms=900", b"by=-3", b"id=a",
    b"prefix=fuzz/", b"limit=2", b"cursor=0001", b"with_values", b"start=a", b"end=%ff", b"reverse=1", b"initial=0",
)  # fmt: skip
_HEADERS = (
    b'If-Match: "rev-3"', b"Kvbus-Context: ctx-", b"Kvbus-Context: ctx-0101000000", b"If-None-Match: *",
    b"Authorization: Bearer x", b"Origin: http://localhost", b"Sec-Fetch-Site: same-origin", b"Expect: 100-continue",
    b"Connection: close", b"Connection: upgrade\r\nUpgrade: websocket", b"Content-Length: 3", b"Host: [::1]:80",
)  # fmt: skip
_TOKENS = (
    b"\r\n", b"\n", b"\0", b"\xff", b"%", b"%2f", b"%0a", b"%ed%a0%80", b"/../", b"&", b"=", b'"', b" ", b":", b"[",
    b"-", b"0", b"9" * 20, b"9" * 5000, b"18446744073709551616", b"a" * 1025, b"00" * 4000, b"x" * 70_000, b"\xc2\xb2",
)  # fmt: skip
_STATUS_LINE = re.compile(rb"HTTP/1\.1 ([2-5]\d\d) ")
_INTERNAL_ERRORS = (500, 502)


def _request(random: Random, keyspaces: list[str]) -> bytes:
    method = random.choice((b"GET", b"GET", b"PUT", b"PUT", b"DELETE", b"POST", b"HEAD", b"OPTIONS", b"CONNECT"))
    path = random.choice(_PATHS[: random.choice((1, 6, len(_PATHS)))]) % random.choice(keyspaces).encode()
    # Mutating single parts gets past the framing far more often than mutating the whole request.
    parameters = [_mutated(random, each, 0.2) for each in random.sample(_PARAMETERS, random.choice((0, 1, 1, 2)))]
    headers = [_mutated(random, each, 0.2) for each in random.sample(_HEADERS, random.choice((0, 0, 1, 2)))]
    body = random.randbytes(random.choice((0, 5, 5, 20_000))) if method == b"PUT" else b""
    if random.random() < 0.2:
        headers.append(b"Transfer-Encoding: chunked")
        body = _mutated(random, b"%x;a=b\r\n%s\r\n0\r\nA: b\r\n\r\n" % (len(body), body), 0.5)
    else:
        headers.append(b"Content-Length: %d" % len(body))
    target = _mutated(random, path, 0.15) + b"?" + b"&".join(parameters)
    lines = [b"%s %s HTTP/1.1" % (method, target), _mutated(random, b"Host: localhost", 0.05), *headers, b"", body]
    return _mutated(random, b"\r\n".join(lines), 0.2)


def _mutated(random: Random, data: bytes, chance: float) -> bytes:
    while random.random() < chance:
        start = random.randint(0, len(data))
        end = start + random.choice((0, 0, 1, 4, len(data)))
        data = data[:start] + random.choice((random.choice(_TOKENS), random.randbytes(1), b"")) + data[end:]
    return data


def _needs_response(data: bytes) -> bool:
    """Return whether the first request in ``data`` is complete or malformed."""
    parser = h11.Connection(h11.SERVER, max_incomplete_event_size=1 << 30)
    parser.receive_data(data)
    try:
        while (event := parser.next_event()) is not h11.NEED_DATA:
            if isinstance(event, h11.EndOfMessage):
                return True
    except h11.RemoteProtocolError:
        return True
    return False


def fuzz(http: Http, keyspaces: list[str], seed: int, seconds: float) -> Counter:
    """Send mutated requests for ``seconds``, and return how often each status occurred."""
    random, statuses, end = Random(seed), Counter(), monotonic() + seconds
    while monotonic() < end:
        first = _request(random, keyspaces)
        data = first + (_request(random, keyspaces) if random.random() < 0.1 else b"")
        cut, leaves_early, received = random.randint(0, len(data)), random.random() < 0.05, b""
        where = f"seed {seed}, request {statuses.total()}: {data[:600]!r}"
        with http.raw() as connection:
            try:
                with suppress(ConnectionError):
                    connection.sendall(data[:cut])
                    connection.sendall(data[cut:])
                if leaves_early or not data or not _needs_response(data):
                    statuses["abandoned"] += 1
                    continue
                while not (found := _STATUS_LINE.search(received)) and (part := connection.recv(65_536)):
                    received += part
            except TimeoutError:
                raise AssertionError(f"the gateway hangs; {where}") from None
            except ConnectionResetError:
                # A connection that is closed with unread input is reset, which may discard the response.
                statuses["reset"] += 1
                continue
        assert found, f"no response; {where}"
        assert int(found[1]) not in _INTERNAL_ERRORS, f"{received[:600]!r}; {where}"
        statuses[int(found[1])] += 1
    return statuses
