"""Parsers for the JSON exports of etcd and Consul, which are recognised by their field names.

Both encode values in Base64. etcd also encodes keys in Base64.

Sources: etcd, api/etcdserverpb/rpc.proto (RangeResponse) and api/mvccpb/kv.proto, which ``etcdctl get -w json`` prints;
Consul, command/kv/impexp/kvimpexp.go (``consul kv export``) and api/kv.go (its HTTP API).
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Literal, cast

from kvbus.errors import ConfigError
from kvbus.system.byte_text import readable
from kvbus.transfer.records import BadRecord, CellVersion, NotBase64, Number, Record, bytes_of, key_of

_ETCD_REPLY = frozenset({"header", "kvs", "more", "count"})
_ETCD_ENTRY = frozenset({"key", "value", "createrevision", "modrevision", "version", "lease"})
_CONSUL_ENTRY = frozenset(
    {"key", "value", "flags", "namespace", "partition", "lockindex", "session", "createindex", "modifyindex"}
)

_Fields = dict[str, object]
Note = Callable[[str], None]
Exporter = Literal["etcd", "Consul"]


class EmptyValues(BadRecord):
    """An etcd export without values. Its values are all empty, or ``--keys-only`` omitted them.

    The file does not show which is the case. Loading a keys-only export would overwrite values with empty ones.
    """

    def __init__(self, records: list[Record | BadRecord]) -> None:
        super().__init__(
            "no key here has a value, as with etcdctl get --keys-only; export without that option, "
            "or pass --empty-values if all values are empty"
        )
        self.records = records


class Leased(BadRecord):
    """A key that ends with an etcd lease or is locked by a Consul session. The file has the TTL of neither.

    Without a TTL, the lock or the registration of a process that has long gone would stay for ever.
    """

    def __init__(self, key: bytes, value: bytes, holder: str) -> None:
        super().__init__(
            f"{readable(key)} belongs to {holder}, whose TTL is not in the file; "
            "pass --lease-ttl-ms to load such keys with a TTL"
        )
        self._key, self._value = key, value

    def record(self, ttl_ms: int) -> Record:
        return Record(self._key, (CellVersion(self._value, ttl_ms),))


def exporter_of(decoded: object) -> Exporter | None:
    """Return the program whose field names an object has, if any."""
    fields = _by_plain_names(decoded)
    if _is_etcd_reply(fields) or ("modrevision" in fields and fields.keys() <= _ETCD_ENTRY):
        return "etcd"
    has_flags = str(fields.get("flags")).isdecimal()
    return "Consul" if has_flags and {"key", "value"} <= fields.keys() <= _CONSUL_ENTRY else None


def exported(decoded: Mapping[str, object], exporter: Exporter, note: Note) -> Iterable[Record | BadRecord]:
    """Return the records in an object of an export.

    ``note`` receives notices for the user, for example about flags that are not imported.

    Raises:
        BadRecord: The object does not belong in such an export.
        ConfigError: A key or a value is not Base64.
    """
    fields = _by_plain_names(decoded)
    # Consul imports entries without flags too.
    if exporter == "Consul" and {"key", "value"} <= fields.keys() <= _CONSUL_ENTRY:
        note("reading the file as a Consul export with Base64 values")
        return [_consul_entry(fields, note)]
    if exporter == exporter_of(decoded):
        return _etcd_reply(fields) if _is_etcd_reply(fields) else [_etcd_entry(fields)]
    raise BadRecord(f"the file is an export of {exporter}, but this entry has other fields; load it separately")


def _is_etcd_reply(fields: _Fields) -> bool:
    return "header" in fields and fields.keys() <= _ETCD_REPLY and "revision" in _by_plain_names(fields["header"])


def _by_plain_names(decoded: object) -> _Fields:
    """Normalise an object's field names, because APIs use both ``ModRevision`` and ``mod_revision``."""
    if not isinstance(decoded, dict):
        return {}
    return {name.replace("_", "").lower(): value for name, value in cast("_Fields", decoded).items()}


def _etcd_reply(reply: _Fields) -> Iterator[Record | BadRecord]:
    if not isinstance(listed := reply.get("kvs") or [], list):
        raise BadRecord("kvs must be a list, as in the output of etcdctl get -w json")
    entries = [_by_plain_names(entry) for entry in cast("list[object]", listed)]
    if entries and not any("value" in entry for entry in entries):
        yield EmptyValues([_etcd_entry(entry) for entry in entries])
    else:
        yield from (_etcd_entry(entry) for entry in entries)
    if reply.get("more") is True:
        yield BadRecord(
            f"etcd had {reply.get('count')} keys, but the file has only {len(entries)}; export without --limit"
        )


def _etcd_entry(entry: _Fields) -> Record | BadRecord:
    """Parse one etcd entry. etcd omits fields that are empty or zero."""
    if "key" not in entry:
        return BadRecord("an entry has no key")
    try:
        key = _decoded(entry["key"], "a key")
        value = _decoded(entry.get("value"), f"the value of {readable(key)}")
    except BadRecord as error:
        return error
    if entry.get("lease") not in ("0", None):
        return Leased(key, value, "an etcd lease")
    return Record(key, (CellVersion(value, None),))


def _consul_entry(entry: _Fields, note: Note) -> Record | BadRecord:
    """Parse one Consul entry, whose key is plain text."""
    if entry.get("flags") not in ("0", None):
        note("some keys have Consul flags, which are not imported; store them in the values if you need them")
    try:
        key = key_of(entry["key"])
        value = _decoded(entry["value"], f"the value of {readable(key)}")
    except BadRecord as error:
        return error
    return Leased(key, value, "a Consul session") if entry.get("session") else Record(key, (CellVersion(value, None),))


def _decoded(encoded: object, name: str) -> bytes:
    """Decode a key or a value. Some tools write the same fields in plain text, and "8080" is valid Base64 too."""
    with suppress(NotBase64):
        if not isinstance(encoded, Number):
            return bytes_of("" if encoded is None else encoded, name)
    raise ConfigError(
        f"{name} is not Base64, so the other entries may be plain text too; to load all of them as plain text, "
        "name their fields: --key key --value value"
    )
