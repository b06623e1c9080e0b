"""Finds the keyspace and the size of a rejected request without decoding it, for the metrics.

A refusal must stay cheap, so only both ends of a long request are searched. The result is exact if ``op``, ``ks`` and
``keys`` are among the first fields, where the Python clients put them, and if no key or value imitates these fields.
"""

import re
from typing import NamedTuple

from kvbus.core.keyspace import DEFAULT_KEYSPACE
from kvbus.core.operations import KIND_OF, WATCH, in_scope

KEYSPACE_KINDS = {op: KIND_OF[op] for op in in_scope("key", "batch", "range")} | {WATCH: WATCH}
"""The kind of each operation that counts as load on a keyspace."""

_END_BYTES = 256
_BATCHES = frozenset(in_scope("batch"))
# A field's name and the CBOR head of its value. Some encoders send text as a byte string. The name's own head is
# a lookbehind, because a pattern that starts with a literal is searched faster.
_OP = re.compile(rb"op(?<=[\x42\x62]op)[\x41-\x57\x61-\x77]")
_KS = re.compile(rb"ks(?<=[\x42\x62]ks)(?:[\x40-\x57\x60-\x77]|[\x58\x78](.))", re.DOTALL)
_KEYS = re.compile(rb"keys(?<=[\x44\x64]keys)(?:[\x81-\x97]|\x98(.)|\x99(..))", re.DOTALL)


class RequestSummary(NamedTuple):
    """The facts that the metrics need. ``keyspace`` is None if the request is not an operation on a keyspace."""

    keyspace: str | None
    kind: str
    operations: int


def summarize(body: bytes) -> RequestSummary:
    """Return the summary of a request body, which may be malformed."""
    ends = body if len(body) <= 2 * _END_BYTES else body[:_END_BYTES] + body[-_END_BYTES:]
    op = _text(_OP.search(ends), "")
    if op not in KEYSPACE_KINDS:
        return RequestSummary(None, "", 0)
    keys = _KEYS.search(ends) if op in _BATCHES else None
    operations = 1 if keys is None else min(_length(keys), len(body))
    return RequestSummary(_text(_KS.search(ends), DEFAULT_KEYSPACE), KEYSPACE_KINDS[op], operations)


def _length(head: re.Match[bytes]) -> int:
    return int.from_bytes(head[head.lastindex]) if head.lastindex else head[0][-1] & 0x1F


def _text(head: re.Match[bytes] | None, default: str) -> str:
    return default if head is None else head.string[head.end() : head.end() + _length(head)].decode(errors="replace")
