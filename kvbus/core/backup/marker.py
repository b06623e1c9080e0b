"""The marker of an unfinished restore, which is a key in each target keyspace. Source: FORMAT.md of kvbus.backup."""

import json
from collections.abc import Mapping
from typing import NamedTuple

MARKER_KEY = b"\0kvbus-restore"


def is_exact_marker(key: bytes, value: object) -> bool:
    """Return whether a write stores the marker of ``restore --exact``, which precedes its deletes."""
    return key == MARKER_KEY and isinstance(value, bytes) and value.endswith(b'"exact": true}')


class Marker(NamedTuple):
    """The value of the marker key.

    Attributes:
        backup: The name of the backup that is being restored.
        keyspaces: The keyspace in the backup for each keyspace of the cluster.
        prefix: The prefix of the restored keys.
        is_merge: Whether the restore has ``--if-absent`` or ``--overwrite``, so the keyspaces may have had keys before.
    """

    backup: str
    keyspaces: Mapping[str, str]
    prefix: bytes
    is_merge: bool = False

    def encode(self, *, is_exact: bool = False) -> bytes:
        """Return the value to store. ``is_exact`` means that the restore has ``--exact`` and no prefix."""
        fields = {"backup": self.backup, "keyspaces": self.keyspaces, "prefix": self.prefix.hex()}
        flags = {name: True for name, is_set in (("merge", self.is_merge), ("exact", is_exact)) if is_set}
        return json.dumps(fields | flags).encode()

    @classmethod
    def decode(cls, value: bytes) -> Marker | None:
        """Decode the result of :meth:`encode`. Return None for any other value."""
        try:
            fields = json.loads(value)
            return cls(fields["backup"], fields["keyspaces"], bytes.fromhex(fields["prefix"]), "merge" in fields)
        except ValueError, KeyError, TypeError:
            return None
