"""Checks that a cluster can store the rows of a restore: their sizes, their siblings and their disk space."""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import chain

from zstandard import compress

from kvbus.backup.survey import Survey
from kvbus.backup.targets import Target, is_typed
from kvbus.core.backup.page import Page
from kvbus.core.capabilities import default_capabilities
from kvbus.core.keyspace import MAX_VALUE_BYTES
from kvbus.core.typed.values import decode_value
from kvbus.core.typed.writes import MAX_ENCODED_BYTES, max_put_bytes
from kvbus.errors import BadRequest, ReadOnly, TooLarge
from kvbus.ports.mode import Limits
from kvbus.store.disk_reserve import SpaceRequest, space_shortages

_BLOCK_BYTES, _SAMPLED_BLOCKS = 4096, 16
_AP_OVERHEAD_BYTES, _OVERHEAD_BYTES = 24, 8
"""The approximate size of a record's version and index entries in a table, in mode ``ap`` and in other modes."""


class Capacity:
    """Adds up the needs of a restore. ``node_bytes`` is the nodes' value limit."""

    def __init__(self, survey: Survey, node_bytes: int, *, overwrite: bool, if_absent: bool) -> None:
        self._survey, self._node_bytes, self._overwrite, self._if_absent = survey, node_bytes, overwrite, if_absent
        self._needed_bytes: dict[str, int] = {}
        self._disk_bytes = {True: Counter[str](), False: Counter[str]()}

    @property
    def size_bytes(self) -> dict[bool, int]:
        """The disk space for the rows with and without compression.

        Rows that may replace existing keys do not count. A history needs the space of its rows once more.
        """
        return {compresses: sizes.total() for compresses, sizes in self._disk_bytes.items()}

    def discard(self, keyspace: str) -> None:
        """Forget the disk space of a keyspace, so that its rows can be added again."""
        for sizes in self._disk_bytes.values():
            del sizes[keyspace]

    def add(self, target: Target, page: Page, now_ms: int) -> None:
        """Count the rows of a page that have not expired.

        Raises:
            BadRequest: The page has siblings, which the target cannot keep.
        """
        rows = [(key, value) for key, value, expiry_ms, _ in page.rows() if not 0 < expiry_ms <= now_ms]
        existing = self._survey.keyspaces.get(target.name, {})
        may_replace = bool(existing) and (self._overwrite or self._if_absent)
        copies = int(not may_replace) + bool(existing.get("history_ms") and not self._if_absent)
        if rows and copies:
            mode = existing.get("mode", target.backup.mode)
            for compresses, disk_bytes in self._disk_bytes.items():
                disk_bytes[target.name] += copies * _table_bytes(rows, mode, compresses=compresses)
        limits = Limits(value_bytes=self._node_bytes).in_keyspace(_value_bytes(target, self._survey))
        sizes = [_oversize_bytes(target, value, limits) for _, value in rows]
        self._needed_bytes[target.name] = max([self._needed_bytes.get(target.name, 0), *sizes])
        if len(dict(rows)) == len(rows):
            return
        if is_typed(target, self._survey):
            raise BadRequest(
                f"{target.source} has siblings, which the typed keyspace {target.name} cannot keep; restore it "
                "with --into NAME"
            )
        if existing.get("settings", {}).get("conflicts") == "newest":
            raise BadRequest(
                f"{target.source} has siblings, which {target.name} would not keep; run kvbus keyspace set "
                f"{target.name} --conflicts siblings"
            )

    def check_disks(self) -> None:
        """Raise ``ReadOnly`` if the rows do not fit on a node."""
        if clauses := space_shortages(
            SpaceRequest(
                node,
                int(self.size_bytes[reply["compresses"]] * self._survey.shares.get(node, 0.0)),
                reply["room_mib"],
                reply["disk_id"],
            )
            for node, reply in self._survey.replies.items()
            if reply["room_mib"] is not None
        ):
            raise ReadOnly(
                f"the restore does not fit: {'; '.join(clauses)}; nothing was restored; enlarge the disk, add nodes, "
                "or select less with --ks or --prefix"
            )

    def with_room(self, target: Target, warn: Callable[[str], object]) -> Target:
        """Return ``target`` with a value limit that admits all its rows.

        Raises:
            TooLarge: The limit is too low, and the restore does not set it.
        """
        survey, needed_bytes = self._survey, self._needed_bytes.get(target.name, 0)
        if not needed_bytes:
            return target
        name, backup = target.name, target.backup
        option = f"--value-bytes {max(needed_bytes, backup.value_bytes)}"
        if name in survey.keyspaces and not _gets_value_limit(target, survey):
            fix = f"run kvbus keyspace set {name} {option}"
        elif backup.value_bytes or (backup.typed and needed_bytes > MAX_ENCODED_BYTES):
            # The limit was lowered after the values had been written, or a set has exceeded it in a merge.
            warn(
                f"keyspace {name} gets value_bytes = {needed_bytes}, to make room for the values in the backup; to "
                f"lower the limit afterwards, run: kvbus keyspace set {name} --value-bytes {backup.value_bytes}"
            )
            return target._replace(backup=replace(backup, value_bytes=needed_bytes))
        else:
            layout = f"--mode {backup.mode} --placement {backup.placement}{' --typed' * backup.typed}"
            fix = f"raise [limits] value_bytes on all nodes, or run kvbus keyspace add {name} {layout} {option}"
        allowed = _value_bytes(target, survey) or self._node_bytes
        raise TooLarge(f"{target.source} has a value of {needed_bytes} bytes, and this cluster allows {allowed}; {fix}")


def _gets_value_limit(target: Target, survey: Survey) -> bool:
    """Return whether the backup has a value limit that the target keyspace lacks and will get."""
    has_own_limit = survey.keyspaces.get(target.name, {}).get("value_bytes")
    return bool(target.needs_setup and target.backup.value_bytes and not has_own_limit)


def _value_bytes(target: Target, survey: Survey) -> int:
    """Return the setting ``value_bytes`` that the target keyspace has or will get."""
    if _gets_value_limit(target, survey):
        return target.backup.value_bytes
    return int(survey.keyspaces.get(target.name, {}).get("value_bytes", 0))


def _table_bytes(rows: Sequence[tuple[bytes, bytes]], mode: str, *, compresses: bool) -> int:
    """Estimate the size of keys and values in tables, whose small blocks compress less than a backup does."""
    data = b"".join(chain.from_iterable(rows))
    step = max(len(data) // _SAMPLED_BLOCKS, _BLOCK_BYTES)
    blocks = [data[at : at + _BLOCK_BYTES] for at in range(0, len(data), step)]
    # This level compresses about as well as LZ4, which tables use by default.
    ratio = sum(len(compress(block, -3)) for block in blocks) / max(sum(map(len, blocks)), 1) if compresses else 1.0
    return int(len(data) * min(ratio, 1.0)) + (_AP_OVERHEAD_BYTES if mode == "ap" else _OVERHEAD_BYTES) * len(rows)


def _oversize_bytes(target: Target, value: bytes, limits: Limits) -> int:
    """Return the value limit that a row needs, or 0 if it fits within ``limits``.

    A set or a map that no limit allows is left to the cluster to reject, so that the other keys are restored.
    """
    if not target.backup.typed:
        return len(value) if len(value) > limits.value_bytes else 0
    size = len(decode_value(value).value or b"")
    mode = default_capabilities(target.backup.mode)
    if max_put_bytes(mode, limits.collection_bytes) < len(value) - size <= max_put_bytes(mode, MAX_VALUE_BYTES):
        # The new limit also applies to plain values, so it must not be lower than the current one.
        return min(max(len(value), limits.value_bytes), MAX_VALUE_BYTES)
    return size if size > limits.value_bytes else 0
