"""Records of a cluster's keyspace definitions between its backups. Source: FORMAT.md, "Definitions".

A backup holds the keyspaces, settings and indexes of its own time. Without a later record of them, a recovery would
bring a dropped keyspace back and undo every change of a setting. A record is one small object, whereas another full
backup of a large cluster takes hours.
"""

import json
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from hashlib import sha256
from typing import Any, NamedTuple

from zstandard import compress

from kvbus.backup.catalog import Catalog
from kvbus.backup.manifest import Manifest
from kvbus.backup.repository import MAX_PAGE_BYTES, CorruptBackup, read_frame
from kvbus.backup.stores import FileStore
from kvbus.backup.survey import Survey
from kvbus.core.keyspace_settings import LIMIT_SETTINGS
from kvbus.errors import ConfigError

_FOLDER, _FORMAT = "definitions", 1
_NAME = re.compile(r"([0-9]{14})-([0-9]{14})-([0-9a-f]{64})")


class _Name(NamedTuple):
    """The name of a record. ``order`` exceeds that of all earlier records, even if the cluster's time has gone back."""

    order: int
    time_ms: int
    digest: str

    def __str__(self) -> str:
        return f"{self.order:014}-{self.time_ms:014}-{self.digest}"


class Definitions(NamedTuple):
    """The definition of each keyspace, in the cluster whose members have the data directories ``node_ids``."""

    node_ids: Sequence[str]
    keyspaces: Mapping[str, Mapping[str, Any]]

    @classmethod
    def of(cls, survey: Survey) -> Definitions:
        """Return the present definitions of the surveyed cluster."""
        keyspaces = {
            name: {
                "generation": each["generation"],
                "settings": each["settings"],
                "indexes": each.get("indexes", []),
                **{limit: each.get(limit, 0) for limit in LIMIT_SETTINGS},
            }
            for name, each in survey.keyspaces.items()
        }
        return cls(survey.node_ids, keyspaces)

    def write(self, store: FileStore, time_ms: int) -> None:
        """Store these definitions durably, as those that the cluster had at ``time_ms``."""
        data = compress(json.dumps({"format": _FORMAT, **self._asdict()}).encode())
        order = max([time_ms, *(each.order + 1 for each in _names(store))])
        store.write(_FOLDER, str(_Name(order, time_ms, sha256(data).hexdigest())), data)
        store.sync(_FOLDER)

    @classmethod
    def decode(cls, data: bytes) -> Definitions:
        """Decode the content of a record.

        Raises:
            ValueError: The content is invalid, or a later version wrote it.
        """
        try:
            fields = json.loads(data)
            if fields["format"] != _FORMAT:
                raise ValueError(f"it has format {fields['format']}, which needs a later version of kvbus")
            return cls(fields["node_ids"], fields["keyspaces"])
        except (KeyError, TypeError, RecursionError) as error:
            raise ValueError(f"a field is missing or invalid ({error!r})") from error


class Redefined(NamedTuple):
    """A backup with later definitions.

    Attributes:
        omitted: The keyspaces that ``manifest`` no longer has, because they were dropped.
        existing: The keyspaces of the last record, which is empty if there is none.
    """

    manifest: Manifest
    omitted: Sequence[str] = ()
    existing: Sequence[str] = ()


def redefine(
    store: FileStore, catalog: Catalog, base: Manifest, until_ms: float, keyspaces: Collection[str]
) -> Redefined:
    """Return ``base`` with the definitions that its cluster had just before ``until_ms``.

    ``keyspaces`` are those that the user has named. If there are none, dropped keyspaces are omitted.

    Raises:
        ConfigError: A record is damaged.
    """
    own = (each for each in catalog.manifests if catalog.cluster_id(each) == catalog.cluster_id(base))
    node_ids = {node_id for each in own for node_id in each.node_ids}
    entries, dropped, existing = dict(base.keyspaces), set[str](), list[str]()
    # An earlier record may lack a keyspace that was added during the backup. A follower writes one after each backup.
    for name in (each for each in _names(store) if base.complete_at_ms <= each.time_ms < until_ms):
        try:
            record = _read(store, name)
        except CorruptBackup as error:
            raise ConfigError(
                f"{error}; nothing was restored; remove that file to restore without its settings and dropped keyspaces"
            ) from error
        if node_ids.isdisjoint(record.node_ids):
            continue
        existing = [*record.keyspaces]
        for keyspace, entry in entries.items():
            if (fields := record.keyspaces.get(keyspace)) is None:
                dropped.add(keyspace)
            elif fields["generation"] == entry.generation:
                dropped.discard(keyspace)
                limits = {limit: fields.get(limit, 0) for limit in LIMIT_SETTINGS}
                entries[keyspace] = replace(entry, settings=fields["settings"], indexes=(*fields["indexes"],), **limits)
    # A user who chooses a backup of nothing but dropped keyspaces wants them back.
    omitted = [] if keyspaces or dropped == entries.keys() else sorted(dropped)
    kept = {keyspace: entry for keyspace, entry in entries.items() if keyspace not in omitted}
    return Redefined(replace(base, keyspaces=kept), omitted, existing)


def verify_definitions(store: FileStore, manifests: Sequence[Manifest]) -> list[tuple[str, str]]:
    """Read the records that follow these backups, and return each problem with the name of the preceding backup."""
    problems: list[tuple[str, str]] = []
    for name in _names(store):
        if earlier := [each for each in manifests if each.complete_at_ms <= name.time_ms]:
            try:
                _read(store, name)
            except CorruptBackup as error:
                problems.append((earlier[-1].name, str(error)))
    return problems


def prune_definitions(store: FileStore, kept: Collection[Manifest]) -> None:
    """Delete the records that precede all ``kept`` backups."""
    oldest_ms = min((each.complete_at_ms for each in kept), default=0)
    for name in _names(store):
        if name.time_ms < oldest_ms:
            store.delete(_FOLDER, str(name))


def _names(store: FileStore) -> list[_Name]:
    matches = (_NAME.fullmatch(name) for name, _ in store.files(_FOLDER))
    return sorted(_Name(int(each[1]), int(each[2]), each[3]) for each in matches if each)


def _read(store: FileStore, name: _Name) -> Definitions:
    return read_frame(store, _FOLDER, str(name), name.digest, MAX_PAGE_BYTES, Definitions.decode)
