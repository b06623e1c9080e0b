"""The definition of an index, which derives a record's position from its key and value. Source: PROTOCOL.md, "Indexes".

A *position* consists of the key's tag if the index is per tag, the encoded fields, a zero byte, and the key without
the prefix.
"""

import json
import re
from collections.abc import Collection, Sequence
from functools import lru_cache
from hashlib import blake2b
from typing import NamedTuple, cast

from kvbus.core.indexes.encoding import INVALID, KINDS, VALUE, parse, terminated, utf8
from kvbus.errors import BadRequest

VERSION = 1
"""The version of the derivation. It is part of each definition, and so of its id."""
MAX_FIELDS = 4
_MAX_PREFIX_BYTES, _MAX_DEFINITION_BYTES = 1023, 4096

# These patterns describe the results of ``kvbus.client.collection.keys``. They are part of the stored format.
_TEXT_PART = r"(?:(?:[^\x00-%{|}]++|%(?:[01][0-9A-F]|2[0-5])|\|7[BCD])++|%)"
_PART = (
    rf"(?:%d[0-9]{{20}}|{_TEXT_PART}|%D(?!0{{20}})[0-9]{{20}}|%u[0-9a-f]{{8}}(?:-[0-9a-f]{{4}}){{3}}-[0-9a-f]{{12}})"
)
_TAGGED_KEY = re.compile(rf"{_PART}\}}#(?:{_PART}#)*|{_TEXT_PART}\}}")
_UNTAGGED_KEY = re.compile(rf"(?:{_PART}#)+|{_TEXT_PART}")


class Level(NamedTuple):
    """One step on the path to a field.

    Attributes:
        names: The names that the member may have. The first one that exists counts.
        default: The JSON of the indexed value if no such member exists, or None if the record is then a misfit.
    """

    names: tuple[str, ...]
    default: str | None = None


class Field(NamedTuple):
    """An indexed value. ``kind`` is ``text``, ``number``, ``time`` or ``bool``."""

    kind: str
    path: tuple[Level, ...]

    @classmethod
    def plain(cls, text: str) -> Field:
        """Return the field that text such as ``text:address.city`` names. A missing member counts as null."""
        kind, _, dotted = text.partition(":")
        return cls(kind, tuple(Level((name,), "null") for name in dotted.split(".")))

    @property
    def name(self) -> str:
        """The dotted path, for messages."""
        return ".".join(level.names[-1] for level in self.path)


class Definition:
    """An index on the records whose keys start with ``prefix``.

    Args:
        prefix: The prefix of the keys. For ``per_tag`` and ``hash_tag``, it ends with the brace that opens the tag.
        fields: The values by which the records are ordered.
        per_tag: Whether the records are first ordered by their tag, so that a query can name one.
        hash_tag: Whether only the keys that a collection with ``hash_tag=True`` could have written are indexed.

    Attributes:
        text: The canonical JSON, which the keyspace setting ``indexes`` lists.
        id: A hash of ``text``.
        encoders: The function that encodes each of the :meth:`values`.

    Raises:
        BadRequest: The definition is invalid.
    """

    def __init__(self, prefix: str, fields: Sequence[Field], *, per_tag: bool = False, hash_tag: bool = False) -> None:
        self.prefix, self.fields, self.per_tag, self.hash_tag = utf8(prefix), tuple(fields), per_tag, hash_tag
        self._check()
        described = [
            {"kind": kind, "path": [{"names": names, "default": default} for names, default in path]}
            for kind, path in fields
        ]
        self.text = json.dumps(
            {"version": VERSION, "prefix": prefix, "per_tag": per_tag, "hash_tag": hash_tag, "fields": described},
            separators=(",", ":"),
        )
        if len(self.text) > _MAX_DEFINITION_BYTES:
            raise BadRequest(f"an index definition may have {_MAX_DEFINITION_BYTES} bytes; shorten its defaults")
        self.id = blake2b(self.text.encode(), digest_size=8).hexdigest()
        self.encoders = [KINDS[field.kind] for field in fields]
        self._paths = [
            [(names, INVALID if default is None else parse(utf8(default))) for names, default in field.path]
            for field in fields
        ]

    def _check(self) -> None:
        if not 0 < len(self.prefix) <= _MAX_PREFIX_BYTES:
            raise BadRequest(f"an index needs a key prefix of 1 to {_MAX_PREFIX_BYTES} bytes")
        if (self.per_tag or self.hash_tag) and self.prefix.find(b"{") != len(self.prefix) - 1:
            raise BadRequest("with per_tag or hash_tag, the prefix must end with its only opening brace, as in order/{")
        if not 0 < len(self.fields) <= MAX_FIELDS:
            raise BadRequest(f"an index needs 1 to {MAX_FIELDS} fields, not {len(self.fields)}")
        for field in self.fields:
            if field.kind not in KINDS:
                raise BadRequest(f"{field.kind[:64]!r} is no kind of field; choose one of: {', '.join(KINDS)}")
            if not field.path or not all(level.names and all(level.names) for level in field.path):
                raise BadRequest("each field of an index needs a path of names, as in text:address.city")
            if any(each.default is not None and parse(utf8(each.default)) is INVALID for each in field.path):
                raise BadRequest(f"the default of the field {field.name} must be text that contains JSON")

    def covers(self, rest: bytes) -> bool:
        """Return whether a key has an entry. ``rest`` is the part of the key that follows the prefix."""
        return not self.hash_tag or is_collection_key(rest, _TAGGED_KEY)

    def values(self, document: object) -> list[object]:
        """Return the value of each field in a result of :func:`~kvbus.core.indexes.encoding.parse`."""
        values: list[object] = []
        if type(document) is not dict:
            return [INVALID] * len(self._paths)
        for path in self._paths:
            value: object = cast("object", document)
            for names, default in path:
                if type(value) is not dict:
                    value = None if value is None else INVALID
                    break
                members = cast("dict[str, object]", value)
                for name in names:
                    if name in members:
                        value = members[name]
                        break
                else:
                    value = default
                    break
            values.append(value)
        return values

    def tag(self, rest: bytes) -> bytes:
        """Return the part of a record's position that precedes the fields."""
        if not self.per_tag:
            return b""
        tag, brace, _ = rest.partition(b"}")
        return VALUE + terminated(tag if brace else b"")


def is_collection_key(rest: bytes, pattern: re.Pattern[str] = _UNTAGGED_KEY) -> bool:
    """Return whether a collection, by default one without ``hash_tag``, can write ``rest`` after its prefix."""
    try:
        return pattern.fullmatch(rest.decode()) is not None
    except UnicodeDecodeError:
        return False


@lru_cache(maxsize=1024)
def definition_of(text: str) -> Definition:
    """Parse the JSON of a definition.

    Raises:
        BadRequest: The definition is invalid.
    """
    if len(text) > 2 * _MAX_DEFINITION_BYTES:
        raise BadRequest(f"an index definition may have {_MAX_DEFINITION_BYTES} bytes")
    members = _members(parse(utf8(text)), ("version", "prefix", "per_tag", "hash_tag", "fields"))
    if members.get("version", b"%d" % VERSION) != b"%d" % VERSION:
        raise BadRequest(f"this version of kvbus knows only index definitions of version {VERSION}; upgrade kvbus")
    return Definition(
        _typed(members.get("prefix"), str, "prefix"),
        [*map(_field, _items(members.get("fields"), "fields"))],
        per_tag=_typed(members.get("per_tag", False), bool, "per_tag"),
        hash_tag=_typed(members.get("hash_tag", False), bool, "hash_tag"),
    )


def _field(value: object) -> Field:
    if type(value) is str:
        return Field.plain(value)
    members = _members(value, ("kind", "path"))
    return Field(_typed(members.get("kind"), str, "kind"), (*map(_level, _items(members.get("path"), "path")),))


def _level(value: object) -> Level:
    members = _members(value, ("names", "default"))
    names, default = _items(members.get("names"), "names"), members.get("default")
    return Level(
        tuple(_typed(each, str, "each name") for each in names),
        None if default is None else _typed(default, str, "default"),
    )


def _members(value: object, names: Collection[str]) -> dict[str, object]:
    members = cast("dict[str, object]", value)
    if type(value) is not dict or not all(name in names for name in members):
        raise _invalid(f"expected a JSON object with no other members than {', '.join(names)}")
    return members


def _items(value: object, name: str) -> list[object]:
    if type(value) is not list:
        raise _invalid(f"{name} must be an array")
    return cast("list[object]", value)


def _typed[T: (str, bool)](value: object, expected: type[T], name: str) -> T:
    if not isinstance(value, expected):
        raise _invalid(f"{name} must be {'text' if expected is str else 'true or false'}")
    return value


def _invalid(problem: str) -> BadRequest:
    example = '{"prefix": "user/", "fields": ["text:email"]}'
    return BadRequest(f"the index definition is invalid: {problem}; a valid one is {example}")
