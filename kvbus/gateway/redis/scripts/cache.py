"""The script cache, and the flags in the first line of a script."""

from collections import OrderedDict
from hashlib import sha1
from typing import NamedTuple

from kvbus.gateway.redis.replies import RedisError, shown

MAX_SCRIPTS = 4096
MAX_BYTES = 16 << 20
# The flags other than no-writes concern states that the gateway does not have.
_FLAGS = (b"", b"no-writes", b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys")


class Source(NamedTuple):
    """A script. ``code`` has an empty line instead of the shebang, so that errors have the right line numbers."""

    sha: bytes
    code: bytes
    is_read_only: bool

    @classmethod
    def parse(cls, text: bytes) -> Source:
        sha = sha1(text, usedforsecurity=False).hexdigest().encode()
        if not text.startswith(b"#!"):
            return cls(sha, text, is_read_only=False)
        shebang, line_break, rest = text.partition(b"\n")
        if not line_break:
            raise RedisError("Invalid script shebang")
        return cls(sha, line_break + rest, b"no-writes" in _flags(shebang))


def _flags(shebang: bytes) -> list[bytes]:
    engine, *options = shebang.split()
    if engine != b"#!lua":
        raise RedisError(f"Unexpected engine in script shebang: {shown(engine)}")
    flags: list[bytes] = []
    for option in options:
        if not option.startswith(b"flags="):
            raise RedisError(f"Unknown lua shebang option: {shown(option)}")
        flags += option.removeprefix(b"flags=").split(b",")
    for flag in flags:
        if flag not in _FLAGS:
            raise RedisError(f"Unexpected flag in script shebang: {shown(flag)}")
    return flags


class ScriptCache:
    """The scripts of one user. The least recently used ones are evicted, and clients reload them after ``NOSCRIPT``."""

    def __init__(self) -> None:
        self._sources: OrderedDict[bytes, Source] = OrderedDict()
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._sources)

    def get(self, sha: bytes) -> Source | None:
        if (source := self._sources.get(sha.lower())) is not None:
            self._sources.move_to_end(source.sha)
        return source

    def add(self, text: bytes) -> Source:
        source = Source.parse(text)
        self.discard(source.sha)
        self._sources[source.sha] = source
        self._bytes += len(source.code)
        while len(self._sources) > MAX_SCRIPTS or self._bytes > MAX_BYTES:
            self.discard(next(iter(self._sources)))
        return source

    def discard(self, sha: bytes) -> None:
        if (source := self._sources.pop(sha, None)) is not None:
            self._bytes -= len(source.code)

    def clear(self) -> None:
        self._sources.clear()
        self._bytes = 0
