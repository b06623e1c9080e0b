"""The sync marker, an empty file whose name proves that the manifest was durable up to an offset.

The loss of most edits shows, because the files that they made obsolete are gone. A sorted load makes no file obsolete,
so without the marker its lost edit would look like a torn write, and its tables like leftovers.

Source: FORMATS.md, "Manifest".
"""

from __future__ import annotations

from collections.abc import Iterable
from re import compile as compile_pattern

_NAME = compile_pattern(r"synced-([0-9]+)-([0-9]+)")


def marker_name(manifest: int, end: int) -> str:
    return f"synced-{manifest:08d}-{end}"


def markers(names: Iterable[str]) -> dict[str, tuple[int, int]]:
    """Map the markers among ``names`` to their manifest numbers and offsets."""
    return {name: (int(match[1]), int(match[2])) for name in names if (match := _NAME.fullmatch(name))}


def lost_edit_problem(names: Iterable[str], manifest: int, end: int) -> str | None:
    """Describe the loss if a marker lies beyond ``end``, the offset at which the manifest's valid records end."""
    for name, position in markers(names).items():
        if position > (manifest, end):
            return f"an edit is corrupt or missing, although the file {name} shows that it was durable"
    return None
