"""The record format that ``kvbus dump`` writes and ``kvbus load`` reads.

The functions raise ``BadRecord`` for input that cannot be stored. Source: docs/reference/dumps.md.
"""

import json
import re
from base64 import b64decode, b64encode
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from decimal import Decimal, InvalidOperation
from typing import Any, NamedTuple, cast

from kvbus.core.indexes.setting import INDEXES
from kvbus.core.keyspace import MAX_VALUE_BYTES
from kvbus.core.typed.values import TypedValue
from kvbus.system.byte_text import bytes_for_json

FIELDS = ("key", "value", "ttl_ms", "key_b64", "value_b64", "siblings")
KEYSPACE = "keyspace"
MAX_TTL_MS = 1 << 46
DUMPED_AT, DUMP_INFO, DUMPED_FROM = DUMP_FIELDS = ("dumped_at_ms", "dump_info", "dumped_from")
COLLECTION_FIELDS = ("members", "fields")
KNOWN = frozenset({*FIELDS, KEYSPACE, *DUMP_FIELDS, *COLLECTION_FIELDS})
MAX_RECORD_ITEMS = 1 << 21
"""The largest map has 1.5 million items if its names and values are in Base64."""
_ITEMS = r"""(?:(?:[^,\[{"]++|"(?:[^"\\]++|\\.)*+")*+[,\[{]){%d}+"""
# Any other object may be an export or a map of keys, and holds any number of records.
RECORD_START = re.compile(rf'\[|\{{\s*"(?:{"|".join(FIELDS)})"', re.IGNORECASE).match
_MAX_DIGITS = 19
_TTL_TEXT = re.compile(
    r"""(?!\d{1,3}[.,]\d{3}$)
    (?P<digits>\d+|\d{1,3}(?P<separator>[.,_'’\ \xa0\u202f])\d{3}((?P=separator)\d{3})*)
    ((?!(?P=separator))[.,]0+)?""",
    re.VERBOSE,
)
"""A TTL in a cell or a string, with thousands separators and zero decimals. ``60.000`` could mean 60 or 60000."""
_SHOWN = 10
"""The number of characters to show on each side of a byte that cannot be decoded."""
_EXAMPLE = '{"key": "…", "value": …}'
_json = json.JSONEncoder(ensure_ascii=False).encode
_SIBLING = frozenset({"value", "value_b64", "ttl_ms"})


class BadRecord(ValueError):
    """The input is not a valid record. A quote in a table can make it span several ``lines``."""

    def __init__(self, message: str, lines: int = 1) -> None:
        super().__init__(message)
        self.lines = lines


class NotBase64(BadRecord):
    """A field that must be Base64 is not."""


class Number(str):
    """A JSON number that keeps its original text, so that 2.50 does not become 2.5."""

    __slots__ = ()


class Version(NamedTuple):
    """One value and its remaining TTL, if it has one. A set or a map is a ``TypedValue``."""

    value: bytes | TypedValue
    ttl_ms: int | None


class StringVersion(Version):
    """A version whose value was a JSON string, and has lost its quotes."""

    __slots__ = ()


class CellVersion(Version):
    """A version whose value was a CSV cell or comes from etcd or Consul, and so may or may not be JSON."""

    __slots__ = ()


Settings = Mapping[str, str | int | list[str]]
"""A keyspace's mode, settings and indexes, as the reply to ``hello`` reports them."""


class DumpInfo(NamedTuple):
    """The ``dump_info`` field of a record.

    A dump's first record sets ``keyspaces`` to the dumped keyspaces' settings. Its last record sets ``records`` to the
    number of records.
    """

    keyspaces: Mapping[str, Settings] | None = None
    records: int | None = None


class Record(NamedTuple):
    """A key with its value, or with all of its siblings."""

    key: bytes
    versions: tuple[Version, ...]
    keyspace: str | None = None
    """The record's keyspace. None selects the command's keyspace."""
    dumped_at_ms: int | None = None
    """The time from which the TTLs count, in milliseconds since 1970. None means the time of the load."""
    info: DumpInfo | None = None
    dumped_from: str | None = None
    """The keyspace of a dump of one keyspace. Unlike ``keyspace``, it yields to a keyspace that the user names."""


def record_of(given: Mapping[str, object], *, has_types: bool = True) -> Record:
    """Build a record from its fields. Field names are case-insensitive.

    Without ``has_types``, as in CSV, text may stand for a value of any type.

    Raises:
        BadRecord: A field is unknown, missing or invalid.
    """
    if len(given) == 2 + (DUMPED_FROM in given) and "key" in given and "value" in given:
        # Most records have this form.
        key, value = key_of(given["key"]), given["value"]
        version = version_of(value) if has_types else CellVersion(value_of(value), None)
        return Record(key, (version,), None, None, None, _keyspace_name(given, DUMPED_FROM))
    fields = given if given.keys() <= KNOWN else _normalise_fields(given)
    key = _data(fields, "key")
    keyspace, dumped_from = _keyspace_name(fields, KEYSPACE), _keyspace_name(fields, DUMPED_FROM)
    dumped_at_ms = None if fields.get(DUMPED_AT) is None else _whole_number(fields[DUMPED_AT], DUMPED_AT)
    info = None if fields.get(DUMP_INFO) is None else _dump_info(fields[DUMP_INFO])
    if "siblings" not in fields:
        return Record(key, (_version(fields, has_types),), keyspace, dumped_at_ms, info, dumped_from)
    siblings = fields["siblings"]
    if not isinstance(siblings, list) or not siblings or fields.keys() & {*_SIBLING, *COLLECTION_FIELDS}:
        raise BadRecord(
            'siblings must be a non-empty list that replaces the value: {"key": "…", "siblings": [{"value": …}, …]}'
        )
    return Record(key, tuple(map(_sibling, cast("list[object]", siblings))), keyspace, dumped_at_ms, info, dumped_from)


def fields_of(record: Record, is_safe: Callable[[str], bool] | None = None) -> dict[str, object]:
    """Return a record's fields. This is the inverse of :func:`record_of`.

    Text for which ``is_safe`` returns False is encoded as Base64.
    """
    fields: dict[str, object] = {} if record.keyspace is None else {KEYSPACE: record.keyspace}
    _add(fields, "key", record.key, is_safe)
    several: list[dict[str, object]] = [{} for _ in record.versions] if len(record.versions) > 1 else []
    for target, (value, ttl_ms) in zip(several or [fields], record.versions, strict=True):
        if isinstance(value, bytes):
            _add(target, "value", value, is_safe)
        else:
            _add_collection(target, value, is_safe)
        if ttl_ms is not None:
            target["ttl_ms"] = ttl_ms
    if several:
        fields["siblings"] = several
    if record.dumped_at_ms is not None:
        fields[DUMPED_AT] = record.dumped_at_ms
    if record.info is not None:
        fields[DUMP_INFO] = {name: value for name, value in record.info._asdict().items() if value is not None}
    if record.dumped_from is not None:
        fields[DUMPED_FROM] = record.dumped_from
    return fields


def record_line(record: Record) -> bytes:
    """Return the JSON line of a record."""
    key, versions, keyspace, dumped_at_ms, info, dumped_from = record
    value = versions[0].value if len(versions) == 1 and versions[0].ttl_ms is None else None
    if type(value) is bytes and dumped_at_ms is None and info is None:
        # Most records have this form, and formatting it directly is several times faster than encoding a dict.
        head = "" if keyspace is None else f'"{KEYSPACE}": {_json(keyspace)}, '
        tail = "" if dumped_from is None else f', "{DUMPED_FROM}": {_json(dumped_from)}'
        try:
            return f'{{{head}"key": {_json(key.decode())}, "value": {_json(value.decode())}{tail}}}\n'.encode()
        except UnicodeDecodeError:
            pass
    return _json(fields_of(record)).encode() + b"\n"


def normalise_name(name: str) -> str:
    """Normalise a field name, for example from ``TTL ms`` to ``ttl_ms``."""
    return "_".join(name.lower().split())


def value_of(value: object) -> bytes:
    """Encode a value for storage. A string is stored as it is, and any other type as compact JSON."""
    return _storable(utf8(value if isinstance(value, str) else _compact(value)))


def _storable(data: bytes) -> bytes:
    if len(data) > MAX_VALUE_BYTES:
        raise BadRecord(f"a key or value has {len(data):,} bytes, but no keyspace stores more than 1 MiB; split it")
    return data


def is_json(value: bytes) -> bool:
    """Return whether a value is a JSON text."""
    try:
        decoder.decode(value.decode())
    except ValueError, RecursionError:
        return False
    return True


def version_of(value: object) -> Version:
    """Return a version without a TTL."""
    return (StringVersion if type(value) is str else Version)(value_of(value), None)


def key_of(key: object) -> bytes:
    """Encode a key for storage. It must be a string that is not empty."""
    if type(key) is not str or not key:
        raise BadRecord("key must be text of at least one character")
    return _storable(utf8(key))


def bytes_of(encoded: object, name: str) -> bytes:
    """Decode a Base64 field.

    Raises:
        NotBase64: The field is not valid Base64. The message refers to it as ``name``.
    """
    try:
        data = b64decode(cast("str", encoded), validate=True)
    except (ValueError, TypeError) as error:
        raise NotBase64(f"{name} is not Base64") from error
    return _storable(data)


def _add(fields: dict[str, object], name: str, data: bytes, is_safe: Callable[[str], bool] | None) -> None:
    try:
        text = data.decode()
    except UnicodeDecodeError:
        pass
    else:
        if is_safe is None or is_safe(text):
            fields[name] = text
            return
    fields[f"{name}_b64"] = b64encode(data).decode()


def _add_collection(fields: dict[str, object], typed: TypedValue, is_safe: Callable[[str], bool] | None) -> None:
    if typed.value is not None:
        _add(fields, "value", typed.value, is_safe)
    if typed.members:
        fields["members"] = [bytes_for_json(member) for member in sorted(typed.members)]
    if typed.fields:
        pairs = [(bytes_for_json(name), bytes_for_json(value)) for name, value in sorted(typed.fields.items())]
        # The names in a JSON object must be text.
        fields["fields"] = dict(pairs) if all(isinstance(name, str) for name, _ in pairs) else pairs


def _collection(fields: Mapping[str, object]) -> TypedValue:
    members, named = fields.get("members", []), fields.get("fields", [])
    if not isinstance(members, list):
        raise BadRecord('members must be a list, such as ["a", "b"]')
    if isinstance(named, dict):
        named = [[*pair] for pair in cast("dict[str, object]", named).items()]
    pairs = cast("list[list[object]]", named)
    if not isinstance(named, list) or any(type(pair) is not list or len(pair) != 2 for pair in pairs):
        raise BadRecord('fields must be an object, such as {"city": "Oslo"}, or a list of [name, value] pairs')
    typed = TypedValue(
        _data(fields, "value") if fields.keys() & {"value", "value_b64"} else None,
        frozenset(map(_item, cast("list[object]", members))),
        {_item(name): _item(value) for name, value in pairs},
    )
    if len(typed.fields) < len(pairs):
        raise BadRecord("a name appears twice in fields")
    if not typed:
        raise BadRecord("a set or a map cannot be empty; remove the record")
    return typed


def _item(given: object) -> bytes:
    """Return a member, or the name or value of a field. ``{"b64": …}`` holds bytes that are not UTF-8."""
    match given:
        case {"b64": str(encoded)} if len(cast("dict[str, object]", given)) == 1:
            return bytes_of(encoded, "b64")
        case _:
            return value_of(given)


def _normalise_fields(given: Mapping[str, object]) -> Mapping[str, object]:
    fields = {normalise_name(name): value for name, value in given.items()}
    for name in fields:
        if name not in KNOWN:
            raise BadRecord(f"there is no field {name!r}; write {_EXAMPLE}, and add ttl_ms if the value should expire")
    if len(fields) < len(given):
        raise BadRecord("a field appears twice")
    return fields


def _keyspace_name(fields: Mapping[str, object], field: str) -> str | None:
    name = fields.get(field)
    if name is not None and (type(name) is not str or not name):
        raise BadRecord(f"{field} must be a name")
    return name


def _sibling(given: object) -> Version:
    if isinstance(given, dict):
        fields = _normalise_fields(cast("Mapping[str, object]", given))
        if fields.keys() <= _SIBLING:
            return _version(fields)
    raise BadRecord("a sibling must have a value and may have a ttl_ms")


def _dump_info(given: object) -> DumpInfo:
    fields = _members(given)
    keyspaces, records = fields.get("keyspaces"), fields.get("records")
    return DumpInfo(
        None if keyspaces is None else {name: _settings(each) for name, each in _members(keyspaces).items()},
        None if records is None else _whole_number(records, f"records in {DUMP_INFO}"),
    )


def _settings(given: object) -> Settings:
    return {name: _setting(name, value) for name, value in _members(given).items()}


def _setting(name: str, value: object) -> str | int | list[str]:
    if name != INDEXES:
        return _whole_number(value, f"{name} in {DUMP_INFO}") if isinstance(value, Number) else str(value)
    if not isinstance(value, list):
        raise BadRecord(f"{INDEXES} in {DUMP_INFO} must be an array of definitions; correct or remove the field")
    return [*map(str, cast("list[object]", value))]


def _members(given: object) -> Mapping[str, object]:
    if not isinstance(given, dict):
        raise BadRecord(f"{DUMP_INFO} is not as kvbus dump wrote it; remove the field")
    return cast("Mapping[str, object]", given)


def _whole_number(given: object, name: str) -> int:
    if not isinstance(given, str) or not given.isdecimal() or len(given) > _MAX_DIGITS:
        raise BadRecord(f"{name} must be a whole number, not {_compact(given)[:40]}; correct or remove the field")
    return int(given)


def _version(fields: Mapping[str, object], has_types: bool = True) -> Version:
    ttl_ms = fields.get("ttl_ms")
    value = _collection(fields) if "members" in fields or "fields" in fields else _data(fields, "value")
    text_kind = StringVersion if has_types else CellVersion
    kind = text_kind if type(fields.get("value")) is str else Version
    return kind(value, None if ttl_ms is None else _parse_ttl(ttl_ms))


def _data(fields: Mapping[str, object], name: str) -> bytes:
    """Return the key or value from the field ``name``, or decode it from the field ``name_b64``."""
    encoded = fields.get(f"{name}_b64")
    if (name in fields) == (encoded is not None):
        raise BadRecord(f"{name} and {name}_b64 cannot be combined" if name in fields else f"write {_EXAMPLE}")
    if name in fields:
        return key_of(fields[name]) if name == "key" else value_of(fields[name])
    data = bytes_of(encoded, f"{name}_b64")
    if name == "key" and not data:
        raise BadRecord("key must have at least one byte")
    return data


def _parse_ttl(ttl_ms: object) -> int:
    digits: str | None = ttl_ms if isinstance(ttl_ms, Number) else None
    if type(ttl_ms) is str and (text := _TTL_TEXT.fullmatch(ttl_ms.strip())):
        digits = text["digits"].replace(text["separator"] or "", "")
    if digits is not None:
        with suppress(InvalidOperation):
            number = Decimal(digits)
            if 1 <= number <= MAX_TTL_MS and number == int(number):
                return int(number)
    shown = ttl_ms if isinstance(ttl_ms, str) else _compact(ttl_ms)
    raise BadRecord(
        f"ttl_ms must be a whole number of milliseconds from 1 to {MAX_TTL_MS}, not {shown[:40]}; write only digits"
    )


def _compact(value: object) -> str:
    """Serialise a value as JSON without whitespace. Numbers keep their original text."""
    try:
        return _serialised(value)
    except RecursionError:
        raise BadRecord("nested too deeply") from None


def _serialised(value: object) -> str:
    if isinstance(value, Number):
        return value
    if isinstance(value, dict):
        members = cast("dict[str, object]", value).items()
        return f"{{{','.join(f'{_serialised(name)}:{_serialised(member)}' for name, member in members)}}}"
    if isinstance(value, list):
        return f"[{','.join(map(_serialised, cast('list[object]', value)))}]"
    return json.dumps(value, ensure_ascii=False)


def utf8(text: str) -> bytes:
    """Encode text as UTF-8. That fails if the file has a byte that is invalid in its encoding."""
    try:
        return text.encode()
    except UnicodeEncodeError as error:
        half = ord(text[error.start])
        if 0xDC80 <= half <= 0xDCFF:
            around = text[max(error.start - _SHOWN, 0) : error.start + _SHOWN]
            shown = around.encode(errors="surrogateescape").decode("windows-1252", "replace").strip()
            raise BadRecord(
                f"byte 0x{half - 0xDC00:x} is invalid in the file's encoding; if {shown!r} looks right, use "
                "--encoding windows-1252; otherwise try another encoding, or save the file as UTF-8"
            ) from error
        raise BadRecord("half of a surrogate pair cannot be stored as UTF-8") from error


def _object(pairs: list[tuple[str, object]]) -> dict[str, object]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        counts = Counter(name for name, _ in pairs)
        raise BadRecord(f"{next(name for name in counts if counts[name] > 1)!r} appears twice")
    return fields


class _Decoder(json.JSONDecoder):
    """A JSON decoder that limits the items of a record, because an item costs up to 45 times its size in memory."""

    def raw_decode(self, s: str, idx: int = 0) -> tuple[Any, int]:
        if len(s) - idx > MAX_RECORD_ITEMS and RECORD_START(s, idx):
            # The end of the record is unknown, so growing parts of the text are tried.
            for size in (1 << 10, 1 << 13, 1 << 17, MAX_RECORD_ITEMS):
                with suppress(json.JSONDecodeError):
                    decoded, length = super().raw_decode(s[idx : idx + size])
                    return decoded, idx + length
            if permitted := re.compile(_ITEMS % MAX_RECORD_ITEMS, re.DOTALL).match(s, idx):
                try:
                    super().raw_decode(permitted[0])
                except json.JSONDecodeError as error:
                    if error.pos == len(permitted[0]):
                        raise BadRecord(f"a record may have {MAX_RECORD_ITEMS} JSON items; store less") from None
        return super().raw_decode(s, idx)


decoder = _Decoder(object_pairs_hook=_object, parse_float=Number, parse_int=Number, parse_constant=Number)
"""The decoder keeps the original text of numbers and rejects duplicate field names."""
