"""The tenants that own a transaction's id in a keyspace with the placement ``one``.

Such a keyspace has one scope for all ids. Two tenants that both use "order-45" would share a receipt, so the second
would lose its writes and get the result of the first. A scope for each hash tag would be wrong too, because a
repetition can name a fresh tag and would then be applied twice. A receipt therefore records its hash tags, and a
repetition that has only other tags is refused.
"""

import re
from collections.abc import Iterable
from itertools import batched
from zlib import crc32

from kvbus.core.placement.tags import prefix_tag

_DIGEST_BYTES = 4
_UUID_BYTES = 16
# Only the versions 4 and 7 are random. Two tenants can derive the same UUID of another version.
_RANDOM_UUID = re.compile(
    rb"[0-9a-f]{8}(-?)[0-9a-f]{4}\1[47][0-9a-f]{3}\1[89ab][0-9a-f]{3}\1[0-9a-f]{12}", re.IGNORECASE
)
_PLACEHOLDER = re.compile(rb"#(?:[0-9a-f]{4})?")
"""The hash tag of a job that was given none. Such a tag names no tenant."""


def owners_of(once: bytes, keys: Iterable[bytes]) -> bytes:
    """Return the checksums of the hash tags in ``keys``, or nothing if no other tenant can choose the same id."""
    if _is_random(once):
        return b""
    tags = (prefix_tag("tags", key) for key in keys)
    tenants = (tag for tag in tags if tag and not _PLACEHOLDER.fullmatch(tag))
    return b"".join(dict.fromkeys(crc32(tag).to_bytes(_DIGEST_BYTES) for tag in tenants))


def are_strangers(owners: bytes, others: bytes) -> bool:
    """Return whether two results of :func:`owners_of` both have tags, but none in common."""
    recorded, repeated = (batched(each, _DIGEST_BYTES, strict=True) for each in (owners, others))
    return bool(owners and others) and {*recorded}.isdisjoint(repeated)


def _is_random(once: bytes) -> bool:
    """The random ids of ``retry_writes`` and of the gateway have the binary form, so they cost no further record."""
    is_binary = len(once) == _UUID_BYTES and once.decode(errors="ignore").encode() != once
    return is_binary or _RANDOM_UUID.fullmatch(once) is not None
