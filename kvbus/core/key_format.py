"""Human-readable engine keys in the form ``space/partition/key``, such as ``32672d92/12/user:1``."""

from __future__ import annotations

from struct import Struct

from kvbus.core.keyspace import ENGINE_HEAD_BYTES

_HEAD = Struct(">IH")


def engine_key_text(key: bytes, most: int | None = None) -> str:
    """Format an engine key as the hexadecimal keyspace number, the partition and the escaped user key.

    A key that is too short to hold a keyspace number and a partition, such as a separator key, is shown in hexadecimal.
    Text that is longer than ``most`` characters is truncated to that length and ends in an ellipsis.
    """
    if len(key) < ENGINE_HEAD_BYTES:
        text = f"0x{key.hex()}"
    else:
        space, partition = _HEAD.unpack_from(key)
        text = f"{space:08x}/{partition}/{escaped(key[ENGINE_HEAD_BYTES:])}"
    return text if most is None or len(text) <= most else f"{text[: most - 1]}…"


def escaped(data: bytes) -> str:
    r"""Decode bytes unambiguously, with ``\xNN`` for invalid UTF-8 and ``\\`` for a backslash."""
    return "".join(map(_escape_character, data.decode("utf-8", "surrogateescape")))


def _escape_character(character: str) -> str:
    if "\udc80" <= character <= "\udcff":
        return f"\\x{ord(character) - 0xDC00:02x}"
    if character == "\\":
        return "\\\\"
    return character if character.isprintable() else character.encode("unicode_escape").decode()
