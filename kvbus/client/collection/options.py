"""The options of a collection's methods."""

from kvbus.client.api.options import (
    CAS_OPTIONS,
    DELETE_OPTIONS,
    GET_OPTIONS,
    READ_OPTIONS,
    TRANSACT_OPTIONS,
    WRITE_OPTIONS,
    WriteOptions,
)


class ConditionalOptions(WriteOptions, total=False):
    """The options of a collection's ``put`` and ``delete``, which include those of :class:`WriteOptions`.

    Attributes:
        if_rev: In a CP keyspace, write only if the key is still at this revision, and raise ``Conflict`` otherwise.
            0 requires that the key does not exist. None is refused, because it is the ``rev`` of an AP keyspace.
        keep_ttl: With ``if_rev``, whether the new value keeps the key's expiry time.
    """

    if_rev: int | None
    keep_ttl: bool


_REPORTS = frozenset({"receipt", "explain"})
"""The options that add a report to the client's reply. They do not apply to a method that returns no reply."""
_SCAN_OPTIONS = READ_OPTIONS | {"with_ttl", "with_rev"}

ACCEPTED_OPTIONS = {
    "get": GET_OPTIONS,
    "get_many": GET_OPTIONS,
    "entry": READ_OPTIONS - _REPORTS,
    "put": WRITE_OPTIONS | {"ctx", "if_rev"},
    "put with if_rev": CAS_OPTIONS,
    "put_many": WRITE_OPTIONS,
    "delete": DELETE_OPTIONS | {"ctx", "if_rev"},
    "delete with if_rev": CAS_OPTIONS - {"ttl_ms", "keep_ttl"},
    "delete_many": DELETE_OPTIONS,
    "modify": WRITE_OPTIONS,
    "pop": TRANSACT_OPTIONS,
    "touch": (DELETE_OPTIONS | {"rev"}) - _REPORTS,
    "page": _SCAN_OPTIONS,
    "items": _SCAN_OPTIONS | {"page_keys"},
    "keys": READ_OPTIONS - _REPORTS,
    "count": READ_OPTIONS - _REPORTS,
    "index": READ_OPTIONS - _REPORTS,
    "clear": DELETE_OPTIONS - _REPORTS,
    "watch": frozenset({"initial", "beat_s", "wait_for_cluster"}),
}
"""The options that each method passes to the client. Any other name could mean something else there."""
