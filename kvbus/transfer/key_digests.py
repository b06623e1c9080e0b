"""A compact set of the keys that a load has seen."""

from collections import defaultdict
from hashlib import blake2s

_DIGEST_BYTES = 12
"""Among a billion distinct keys, the chance that one is taken for another is below one in a billion."""


class KeyDigests:
    """The digests of keys, packed and grouped by their first two bytes. A ``set`` would need ten times the memory."""

    def __init__(self) -> None:
        self._groups = defaultdict[bytes, bytearray](bytearray)

    def add(self, keyspace: str, key: bytes) -> bool:
        """Add a key, and return whether it is new."""
        group, rest = _digest(keyspace, key)
        if is_new := rest not in (known := self._groups[group]):
            known += rest
        return is_new

    def has(self, keyspace: str, key: bytes) -> bool:
        if not self._groups:
            return False
        group, rest = _digest(keyspace, key)
        return rest in self._groups.get(group, b"")


def _digest(keyspace: str, key: bytes) -> tuple[bytes, bytes]:
    digest = blake2s(keyspace.encode() + b"\0" + key).digest()
    return digest[:2], digest[2:_DIGEST_BYTES]
