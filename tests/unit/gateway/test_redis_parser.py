"""The gateway's RESP parser, its reply encoder and its glob patterns."""

import tracemalloc

import hiredis
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvbus.gateway.redis import parser as parser_module
from kvbus.gateway.redis.parser import (
    MAX_ARGUMENTS,
    MAX_INLINE_BYTES,
    MAX_REQUEST_BYTES,
    ProtocolError,
    RequestParser,
    RequestTooLarge,
)
from kvbus.gateway.redis.patterns import compile_pattern
from kvbus.gateway.redis.replies import MAX_REPLY_BYTES, NULL_ARRAY, RedisError, encode


def parse(data: bytes, piece_bytes: int = 1 << 30) -> list[list[bytes]]:
    parser, requests = RequestParser(), []
    for start in range(0, len(data), piece_bytes):
        parser.feed(data[start : start + piece_bytes])
        while (request := parser.next_request()) is not None:
            requests.append(request)
    return requests


@pytest.mark.parametrize("piece_bytes", [1, 2, 7, 1000])
def test_arrays_and_inline_commands_can_be_mixed_and_split_anywhere(piece_bytes):
    value = b"*999999999\r\n$99999999\r\n%1\r\n*"
    data = b"PING\r\n*2\r\n$4\r\nECHO\r\n$%d\r\n%b\r\n\r\nget a\n*0\r\n*1\r\n$0\r\n\r\n" % (len(value), value)
    assert parse(data, piece_bytes) == [[b"PING"], [b"ECHO", value], [], [b"get", b"a"], [], [b""]]


@pytest.mark.parametrize("piece_bytes", [1000, 1 << 30])
@pytest.mark.parametrize("text", [b"%22", b">1", b"*1\r\n", b"$99999\r\n"])
def test_text_that_resembles_headers_causes_no_extra_work(monkeypatch, text, piece_bytes):
    pieces = []

    class CountingReader(hiredis.Reader):
        def feed(self, data):
            pieces.append(data)
            super().feed(data)

    monkeypatch.setattr(hiredis, "Reader", CountingReader)
    # The first value shifts the headers, so that the input is split at every position in one of them.
    for padding in range(960, 990):
        request = [b"MSET", b"x" * padding, text * 1000, text * 1000]
        data = hiredis.pack_command(tuple(request)) * 2
        pieces.clear()
        assert parse(data, piece_bytes) == [request] * 2
        assert len(pieces) <= 12 + 2 * (len(data) // piece_bytes)


def test_inline_commands_follow_the_quoting_of_redis_cli():
    line = rb"""  set "a b\x41\n\"" 'it\'s \n' "" pre"fix" """
    assert parse(line + b"\r\n") == [[b"set", b'a bA\n"', rb"it's \n", b"", b"prefix"]]


@pytest.mark.parametrize("piece_bytes", [1, 1 << 30])
@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"*%d\r\n" % (MAX_ARGUMENTS + 1), "arguments"),
        (b"*2000000000\r\n", "arguments"),
        (b"*2\r\n*2000000000\r\n", "nesting"),
        (b"*2\r\n$1\r\na\r\n~2000000000\r\n", "nesting"),
        (b"*2\r\n$1\r\naXY%2000000000\r\n", "nesting"),
        (b"*3\r\n$4\r\n%1%1\r\n*2000000000\r\n", "nesting"),
        (b"*1\r\n" * 100, "nesting"),
        (b"*x\r\n", "multibulk length"),
        (b"*" + b"1" * 30, "multibulk length"),
        (b"*1\r\n:1\r\n", "bulk strings"),
        (b"*1\r\n$-1\r\n", "bulk strings"),
        (b"*1\r\n\xff\r\n", "bulk strings"),
        (b'get "a\r\n', "quotes"),
        (b'get "a"b\r\n', "quotes"),
        (b"POST / HTTP/1.1\r\n", "HTTP"),
        (b"SET /key HTTP/1.1\r\n", "HTTP"),
        (b"OPTIONS * HTTP/1.1\r\n", "HTTP"),
        (b"Host: localhost\r\n", "HTTP"),
        (b"\x16\x03\x01", "TLS"),
    ],
)
def test_bad_input_is_rejected_without_allocating_for_it(data, message, piece_bytes):
    tracemalloc.start()
    try:
        with pytest.raises(ProtocolError, match=message):
            parse(data, piece_bytes)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    "data",
    [
        b"*2\r\n$3\r\nGET\r\n$%d\r\n" % (MAX_REQUEST_BYTES + 1),
        b"*9999\r\n" + b"$1000\r\n%b\r\n" % (b"x" * 1000) * 3000,
        b"*1\r\n+" + b"x" * MAX_REQUEST_BYTES,
        b"x" * MAX_INLINE_BYTES,
    ],
    ids=["announced", "many arguments", "endless line", "inline"],
)
def test_oversized_request_is_rejected_before_it_is_complete(data):
    with pytest.raises(ProtocolError, match=r"may have \d+ bytes"):
        parse(data, 1 << 16)


_WORDS = st.sampled_from([b"", b"a", b"*2\r\n$1\r\n", b"x" * 700, b"$99999\r\n" * 700, b"\r\n" * 6000])


@given(st.lists(st.lists(_WORDS, min_size=1, max_size=14), max_size=6), st.integers(5, 30_000))
def test_requests_around_an_oversized_one_are_parsed_once(requests, piece_bytes):
    data, parser, parsed = b"".join(hiredis.pack_command(tuple(each)) for each in requests), RequestParser(), []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(parser_module, "MAX_REQUEST_BYTES", 4000)
        patch.setattr(parser_module, "MAX_ARGUMENTS", 11)
        for start in range(0, len(data), piece_bytes):
            parser.feed(data[start : start + piece_bytes])
            while True:
                try:
                    if (request := parser.next_request(4000)) is None:
                        break
                    parsed.append(request)
                except RequestTooLarge:
                    parsed.append(None)
    assert parsed == [each if len(each) <= 11 and sum(map(len, each)) <= 4000 else None for each in requests]
    assert parser.buffered_bytes == 0


@pytest.mark.parametrize("piece_bytes", [1000, 1 << 20])
@pytest.mark.parametrize("excess", [1, 64])
def test_short_arguments_are_discarded_up_to_the_next_request(excess, piece_bytes):
    words = [b"$0\r\n\r\n$0\r\n"[: number % 10 if number % 200 else 10] for number in range(MAX_ARGUMENTS + excess)]
    data, parser, parsed = hiredis.pack_command(tuple(words)) + b"PING\r\n", RequestParser(), []
    parser.feed(data[:20])
    with pytest.raises(RequestTooLarge):
        parser.next_request()
    for start in range(20, len(data), piece_bytes):
        parser.feed(data[start : start + piece_bytes])
        parsed += iter(parser.next_request, None)
    assert parsed == [[b"PING"]]


@pytest.mark.parametrize(
    "item", [b"+" + b"x" * MAX_REQUEST_BYTES, b"$3000000\r\n" + bytes(3_000_002) + b"*1\r\n"], ids="ab"
)
def test_malformed_rest_of_an_oversized_request_is_a_protocol_error(item):
    parser = RequestParser()
    parser.feed(b"*2\r\n" + item)
    with pytest.raises(RequestTooLarge):
        parser.next_request()
    with pytest.raises(ProtocolError, match="bulk strings"):
        parser.next_request()


@pytest.mark.parametrize(
    ("reply", "resp2", "resp3"),
    [
        (None, b"$-1\r\n", b"_\r\n"),
        (NULL_ARRAY, b"*-1\r\n", b"_\r\n"),
        ({b"a": 1}, b"*2\r\n$1\r\na\r\n:1\r\n", b"%1\r\n$1\r\na\r\n:1\r\n"),
        ([frozenset({b""})], b"*1\r\n*1\r\n$0\r\n\r\n", b"*1\r\n~1\r\n$0\r\n\r\n"),
        (RedisError("a\r\n+OK"), b"-ERR a  +OK\r\n", b"-ERR a  +OK\r\n"),
    ],
)
def test_reply_has_the_form_of_each_protocol_version(reply, resp2, resp3):
    assert (encode(reply, False), encode(reply, True)) == (resp2, resp3)


def test_oversized_reply_becomes_an_error():
    assert encode([b"x" * (1 << 20)] * 10_000, False).startswith(b"-ERR the command was executed, but its reply")
    assert len(encode([b"x" * (1 << 20)], False)) < MAX_REPLY_BYTES


@pytest.mark.parametrize(
    ("pattern", "prefix", "matching", "others"),
    [
        (b"h?llo", b"h", [b"hello", b"h\nllo"], [b"hllo"]),
        (b"h*l*o", b"h", [b"hlo", b"hollolo"], [b"hlox", b"ho"]),
        (b"h[^e]llo", b"h", [b"hallo"], [b"hello"]),
        (b"[c-a\\]]x", b"", [b"bx", b"]x"], [b"dx"]),
        (b"a\\*.b*", b"a*.b", [b"a*.b", b"a*.bc"], [b"ax.b", b"a*xb"]),
        (b"a[]", b"a", [], [b"a", b"a]"]),
        (b"a\\", b"a\\", [b"a\\"], [b"a"]),
        (b"a*" * 100 + b"b", b"a", [b"a" * 100 + b"b"], [b"a" * 1000]),
    ],
)
def test_pattern_matches_as_in_redis(pattern, prefix, matching, others):
    compiled = compile_pattern(pattern)
    assert compiled.prefix == prefix
    assert list(filter(compiled.matches, matching + others)) == matching
