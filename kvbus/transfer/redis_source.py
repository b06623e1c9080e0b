"""Reads the strings, hashes and sets of a Redis database as records. Source: docs/reference/dumps.md, "Redis".

The size of each key is checked before its value is read, so that memory use does not depend on the source's data.
"""

import re
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from heapq import heappush, heappushpop
from time import time
from typing import NamedTuple, cast

from kvbus.core.keyspace import raise_limit_advice
from kvbus.core.typed.values import TypedValue
from kvbus.core.typed.writes import ITEM_OVERHEAD_BYTES
from kvbus.transfer.records import MAX_TTL_MS, Record, Version
from kvbus.transfer.redis_server import RedisServer, Refused

MAX_LISTED_KEYS = 1000
_PAGE_KEYS = 2000
_CHUNK_BYTES = 4 << 20
_DECODED_ITEM_BYTES = 64
_MEMORY_FACTOR = 16
"""A hash or a set that occupies this multiple of the keyspace's limit is too large, unless it has shrunk."""
_MIN_UNMEASURED_BYTES = 16 << 10
_SCAN_MEMBERS = 1000
_LENGTH = {"string": "STRLEN", "hash": "HLEN", "set": "SCARD", "list": "LLEN", "zset": "ZCARD", "stream": "XLEN"}
_READ = {"string": "GET", "hash": "HGETALL", "set": "SMEMBERS"}
_NO_KEY, _NO_TTL = -2, -1
_FIELD_TTLS = re.compile(rb"(subexpiry|keys_with_volatile_items)=[1-9]")
_UNREADABLE = "the source refused to read the key; check the user's permissions, stop all writers, and load again"


class Target(NamedTuple):
    """The keyspace that receives the keys, and its limits."""

    name: str
    is_typed: bool
    key_bytes: int
    value_bytes: int
    collection_bytes: int


@dataclass(slots=True)
class Skipped:
    """The keys of one type that were not copied for one reason.

    Attributes:
        size: Their total size, in bytes for strings and otherwise in items.
        largest: A heap with the size and the name of the largest keys.
    """

    keys: int = 0
    size: int = 0
    largest: list[tuple[int, bytes]] = field(default_factory=list[tuple[int, bytes]])


class _Key(NamedTuple):
    name: bytes
    type: str
    length: int = 0


class RedisSource:
    """One pass over a database. Its methods raise ``SourceFailed`` if the server cannot be read.

    Attributes:
        scanned: The number of keys that have been found so far.
        skipped: The keys that cannot be copied, by type and reason.
    """

    def __init__(self, server: RedisServer, target: Target) -> None:
        self._server, self._target = server, target
        self.scanned = 0
        self.skipped: dict[tuple[str, str], Skipped] = {}
        # The assumed size of a hash or a set if the server refuses MEMORY. It follows the sizes in the last chunk.
        self._unmeasured_bytes = target.collection_bytes
        self._may_have_field_ttls = False

    def describe(self) -> tuple[int | None, list[str]]:
        """Return the number of keys, and notices about data that a load misses, as far as the server reveals them."""
        count, info = self._server.pipeline([("DBSIZE",), ("INFO",)])
        self._may_have_field_ttls = not isinstance(info, bytes) or _FIELD_TTLS.search(info) is not None
        notices = {
            rb"cluster_enabled:1": "the source is one node of a Redis Cluster; load each of its primaries",
            rb"master_link_status:down": "the source is a replica that has lost its primary, so it may lack writes",
        }
        found = [text for pattern, text in notices.items() if isinstance(info, bytes) and re.search(pattern, info)]
        databases = map(int, re.findall(rb"(?m)^db([0-9]+):keys=[1-9]", info) if isinstance(info, bytes) else ())
        if others := ", ".join(str(each) for each in databases if each != self._server.database):
            found.append(
                f"only database {self._server.database} is copied, but these have keys too: {others}; "
                "load each one with redis://HOST:PORT/DB and a --ks of its own"
            )
        return count if isinstance(count, int) else None, found

    def chunks(self) -> Iterator[list[Record]]:
        """Yield the records in chunks of bounded size. A chunk may be empty."""
        cursor = None
        while cursor != b"0":
            cursor, names = self._server.call("SCAN", cursor or 0, "COUNT", _PAGE_KEYS)
            self.scanned += len(names)
            chunk: list[_Key] = []
            chunk_bytes = 0
            for key, size in self._with_memory(list(self._candidates(names))):
                if chunk and chunk_bytes + size > _CHUNK_BYTES:
                    yield list(self._read(chunk))
                    chunk, chunk_bytes = [], 0
                chunk.append(key)
                chunk_bytes += size
            yield list(self._read(chunk))

    def _candidates(self, names: Sequence[bytes]) -> Iterator[_Key]:
        """Yield the keys whose names, types and lengths the target accepts."""
        keys: list[_Key] = []
        for name, type_ in zip(names, self._server.pipeline([("TYPE", name) for name in names]), strict=True):
            if isinstance(type_, Refused):
                self._skip(_Key(name, "unknown"), _UNREADABLE)
            elif type_ != b"none":
                keys.append(_Key(name, type_.decode()))
        # The value of a module has no length, so it counts as one item.
        lengths = self._server.pipeline([(_LENGTH.get(key.type, "EXISTS"), key.name) for key in keys])
        for (name, type_, _), length in zip(keys, lengths, strict=True):
            key = _Key(name, type_, length if isinstance(length, int) else 0)
            if type_ not in _READ:
                self._skip(key, "kvbus does not have this type")
            elif isinstance(length, Refused):
                self._skip(key, _UNREADABLE)
            elif not 0 < len(name) <= self._target.key_bytes:
                self._skip(key, f"a key must have 1 to {self._target.key_bytes} bytes")
            elif type_ != "string" and not self._target.is_typed:
                self._skip(key, "the keyspace is not typed; load into one that was added with --typed")
            elif self._check_size(key, length if type_ == "string" else length * ITEM_OVERHEAD_BYTES):
                yield key

    def _with_memory(self, keys: Sequence[_Key]) -> Iterator[tuple[_Key, int]]:
        """Yield the keys with an estimate of the memory that reading each one takes."""
        yield from ((key, key.length) for key in keys if key.type == "string")
        collections = [key for key in keys if key.type != "string"]
        usages = self._server.pipeline([("MEMORY", "USAGE", key.name, "SAMPLES", 0) for key in collections])
        for key, usage in zip(collections, usages, strict=True):
            # Some hosted servers do not offer MEMORY.
            size = usage if isinstance(usage, int) else self._unmeasured_bytes
            is_suspect = size > max(_CHUNK_BYTES, self._target.collection_bytes * _MEMORY_FACTOR)
            if not is_suspect or self._check_size(key, self._measure(key)):
                yield key, size + key.length * _DECODED_ITEM_BYTES

    def _measure(self, key: _Key) -> int:
        """Return the size of a hash or a set, or some size above the limit, while reading as little as possible."""
        if key.type == "hash":
            (names,) = self._server.pipeline([("HKEYS", key.name)])
            names = [] if isinstance(names, Refused) else cast("list[bytes]", names)
            lengths = self._server.pipeline([("HSTRLEN", key.name, name) for name in names])
            return _counted_bytes(names) + sum(length for length in lengths if isinstance(length, int))
        members, cursor = set[bytes](), None
        while cursor != b"0" and _counted_bytes(members) <= self._target.collection_bytes:
            (page,) = self._server.pipeline([("SSCAN", key.name, cursor or 0, "COUNT", _SCAN_MEMBERS)])
            if isinstance(page, Refused):
                break
            cursor = page[0]
            members.update(page[1])
        return _counted_bytes(members)

    def _read(self, keys: Sequence[_Key]) -> Iterator[Record]:
        read_at_ms = int(time() * 1000)
        replies = self._server.pipeline([(command, key.name) for key in keys for command in (_READ[key.type], "PTTL")])
        largest, expiring = 0, self._with_field_ttls(keys, replies[::2])
        for key, content, ttl_ms in zip(keys, replies[::2], replies[1::2], strict=True):
            if isinstance(content, Refused) or isinstance(ttl_ms, Refused):
                self._skip(key, _UNREADABLE)
            elif key in expiring:
                self._skip(key, "kvbus has no TTLs for single fields; remove them with HPERSIST, and load again")
            elif content not in (None, []) and ttl_ms != _NO_KEY:
                value, size = _value(key.type, content)
                if key.type != "string":
                    largest = max(largest, size)
                    self._unmeasured_bytes = min(max(largest, _MIN_UNMEASURED_BYTES), self._target.collection_bytes)
                if self._check_size(key, size):
                    version = Version(value, None if ttl_ms == _NO_TTL else min(ttl_ms, MAX_TTL_MS))
                    yield Record(key.name, (version,), dumped_at_ms=None if ttl_ms == _NO_TTL else read_at_ms)

    def _with_field_ttls(self, keys: Sequence[_Key], contents: Sequence[object]) -> set[_Key]:
        """Return the hashes that have a field with a TTL. A server without such TTLs refuses the command."""
        names = {
            key: cast("list[bytes]", content)[::2]
            for key, content in zip(keys, contents, strict=True)
            if self._may_have_field_ttls and key.type == "hash" and isinstance(content, list) and content
        }
        replies = self._server.pipeline(
            [("HPTTL", key.name, "FIELDS", len(each), *each) for key, each in names.items()]
        )
        return {
            key
            for key, ttls_ms in zip(names, replies, strict=True)
            if not isinstance(ttls_ms, Refused) and any(each != _NO_TTL for each in ttls_ms)
        }

    def _check_size(self, key: _Key, size: int) -> bool:
        """Return whether the target accepts a value of this size. If it does not, the key is skipped."""
        limit = self._target.value_bytes if key.type == "string" else self._target.collection_bytes
        if size > limit:
            advice = raise_limit_advice(size, self._target.name)
            self._skip(key, f"the value exceeds {limit:,} bytes; split it{advice}")
        return size <= limit

    def _skip(self, key: _Key, reason: str) -> None:
        group = self.skipped.setdefault((key.type, reason), Skipped())
        group.keys += 1
        group.size += key.length
        listed = key.length, key.name[: self._target.key_bytes]
        if len(group.largest) < MAX_LISTED_KEYS:
            heappush(group.largest, listed)
        else:
            heappushpop(group.largest, listed)


def _counted_bytes(names: Collection[bytes]) -> int:
    return sum(map(len, names)) + ITEM_OVERHEAD_BYTES * len(names)


def _value(type_: str, content: bytes | list[bytes]) -> tuple[bytes | TypedValue, int]:
    """Convert a reply to a value, and return it with the size that counts towards the keyspace's limit."""
    if isinstance(content, bytes):
        return content, len(content)
    if type_ == "set":
        value = TypedValue(members=frozenset(content))
    else:
        value = TypedValue(fields=dict(zip(content[::2], content[1::2], strict=True)))
    return value, sum(map(len, content)) + ITEM_OVERHEAD_BYTES * len(value.members or value.fields)
