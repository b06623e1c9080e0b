"""Ordering guarantees for pipelined requests."""

from typing import cast

from tests.interop.foreign_client import ForeignClient, request_line, values_of

ROUNDS = 20


def test_pipelined_requests_take_effect_in_order(client: ForeignClient, key: bytes) -> None:
    lines = [
        request_line("put", key=key, value=b"1"),
        request_line("put", key=key, value=b"2", ttl_ms=600_000),
        request_line("get", key=key),
        request_line("delete", key=key),
        request_line("get", key=key),
        request_line("put", key=key, value=b"3"),
        request_line("get", key=key, r=2),
    ]
    replies = client.ask_all(lines * ROUNDS)
    assert all(reply["ok"] for reply in replies), replies
    assert [values_of(reply) for reply in replies if "values" in reply] == [[b"2"], [], [b"3"]] * ROUNDS


def test_key_may_appear_several_times_in_a_batch(client: ForeignClient, key: bytes) -> None:
    put = client.ask("mput", keys=[key, key + b"other", key], values=[b"1", b"2", b"3"])
    assert put["errors"] == []
    assert len(set(cast("list[bytes]", put["ctxs"]))) == 3
    assert client.ask("mget", keys=[key, key + b"other"])["values"] == [[b"3"], [b"2"]]
