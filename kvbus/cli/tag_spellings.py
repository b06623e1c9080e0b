"""The check of a ``--tag`` that names a string, although its text could also mean an integer or a UUID.

The tags of ``"42"`` and ``42`` differ. A command that selects the wrong one finds no keys, which looks like success.
"""

import json
import re
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple, Unpack
from uuid import UUID

from kvbus.cli.key_parts import stored_tag
from kvbus.client import Client
from kvbus.client.api.options import ReadOptions
from kvbus.core.backup.selection import KeySelection
from kvbus.errors import BadRequest

_INTEGER = re.compile(r"-?[0-9]{1,20}")


class TypedSpelling(NamedTuple):
    """The ``argument`` of ``--tag`` that names the same text as a value of another ``kind``."""

    kind: str
    argument: str

    @property
    def advice(self) -> str:
        return f"for the {self.kind}, pass --tag '{self.argument}'"


def typed_spelling(given: str | None) -> TypedSpelling | None:
    if given is None or given.startswith("{"):
        return None
    if _INTEGER.fullmatch(given):
        return TypedSpelling("integer", json.dumps([int(given)]))
    with suppress(ValueError):
        return TypedSpelling("UUID", json.dumps([{"uuid": str(UUID(given))}]))
    return None


def has_keys(client: Client, prefix: bytes, tag: bytes, **options: Unpack[ReadOptions]) -> bool:
    selects = KeySelection(prefix, tag).selects
    return any(selects(entry.key) for entry in client.scan(prefix, **options))


def check_empty_result(given: str | None, is_used: Callable[[bytes], bool]) -> None:
    """Check a tag for which a command has found nothing. ``is_used`` returns whether a stored tag has keys.

    Raises:
        BadRequest: Only the integer or the UUID with this text has keys.
    """
    if (typed := typed_spelling(given)) and is_used(stored_tag(typed.argument)) and not is_used(stored_tag(given)):
        raise BadRequest(f"--tag {given} names a string, but only the {typed.kind} {given} has keys; {typed.advice}")
