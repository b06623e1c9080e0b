"""The topology changes that open and lift the fence of a restore. Source: ADMIN_PROTOCOL.md, "Restore fences"."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple, cast

from kvbus.core.backup.selection import KeySelection
from kvbus.core.topology.document import Document
from kvbus.core.topology.features import RESTORE_FENCES
from kvbus.core.topology.fences import RestoreFence, restore_write_error
from kvbus.errors import BadRequest, TooLarge

_MAX_FENCES = 64
"""The fences of one keyspace. A node compares each write with all of them."""
_MAX_SELECTION_BYTES = 1024
_MAX_COMMAND_CHARACTERS = 4096
_MAX_MARKER_CHARACTERS = 8192


class FenceRequest(NamedTuple):
    """The fences that a restore asks for, without their id. ``epoch`` is the newest one that the restore has seen.

    ``replaces`` has the ids of the covered fences as the restore has found them, and ``with_markers`` those of the ones
    with a marker. The restore's checks are valid only while both are unchanged.
    """

    fences: Sequence[RestoreFence]
    epoch: int
    replaces: Sequence[int]
    with_markers: Sequence[int]

    @classmethod
    def parse(cls, fields: Mapping[str, object]) -> FenceRequest:
        """Read the fields of ``admin.fence``.

        Raises:
            ClientError: A field is invalid or too long.
        """
        names, unreadable = (_list_of(str, fields, name) for name in ("keyspaces", "unreadable"))
        partitions = frozenset(_list_of(int, fields, "partitions"))
        match fields.get("prefix", b""), fields.get("tag", b""), fields.get("command", ""), fields.get("epoch"):
            case bytes(prefix), bytes(tag), str(command), int(epoch):
                pass
            case _:
                raise BadRequest("prefix and tag must be byte strings, command a text, and epoch an integer")
        if max(len(prefix), len(tag)) > _MAX_SELECTION_BYTES:
            raise TooLarge(f"the prefix and the tag of a restore may have {_MAX_SELECTION_BYTES} bytes each")
        selection, command = KeySelection(prefix, tag), command if len(command) <= _MAX_COMMAND_CHARACTERS else ""
        markers = _markers(fields, names)
        fences = [
            RestoreFence(0, name, selection, partitions, name in unreadable, command, marker)
            for name, marker in zip(names, markers, strict=True)
        ]
        return cls(
            [*dict.fromkeys(fences)], epoch, _list_of(int, fields, "replaces"), _list_of(int, fields, "with_markers")
        )

    def open(self, document: Document) -> Document:
        """Add the fences, unless that has happened after ``epoch``. They replace the fences that they cover.

        A keyspace need not exist yet, so that a restore can create it behind its fence.

        Raises:
            ClientError: A keyspace is being switched or has too many fences, or the covered fences have changed.
        """
        if set(self.fences) <= {each._replace(id=0) for each in document.fences if each.id > self.epoch}:
            return document
        covered = [each for each in document.fences if any(new.covers(each) for new in self.fences)]
        found = {each.id for each in covered}, {each.id for each in covered if each.marker}
        if found != ({*self.replaces}, {*self.with_markers}):
            raise BadRequest(
                "another restore of these keys has begun or ended meanwhile, so nothing was restored; see kvbus "
                "status, and run the command again if it is still needed"
            )
        after = document.next()
        kept = [each for each in document.fences if each not in covered]
        for new in self.fences:
            name = new.keyspace
            if any(partition not in range(len(document.owners)) for partition in sorted(new.partitions)):
                raise BadRequest(f"partitions must be numbers from 0 to {len(document.owners) - 1}")
            if document.switch is not None and document.switch.target.name == name:
                raise BadRequest(f"the mode of {name} is being switched; restore it when the switch has ended")
            if sum(each.keyspace == name for each in kept) >= _MAX_FENCES:
                raise BadRequest(
                    f"{name} has {_MAX_FENCES} unfinished restores; finish or abandon one that kvbus status shows"
                )
        opened = [each._replace(id=after.epoch) for each in self.fences]
        return replace(after, fences=(*kept, *opened), features=tuple(sorted({*after.features, RESTORE_FENCES})))


def mark_fences(fields: Mapping[str, object]) -> Callable[[Document], Document]:
    """Return the change that ``admin.mark_fence`` asks for.

    Raises:
        BadRequest: A field is invalid.
    """
    restore_id, names = fence_id(fields), _list_of(str, fields, "keyspaces")
    markers = dict(zip(names, _markers(fields, names), strict=True))

    def mark(document: Document) -> Document:
        if (error := restore_write_error(restore_id, document.fences, document.epoch)) is not None:
            raise error
        fences = tuple(
            each._replace(marker=markers.get(each.keyspace, each.marker)) if each.id == restore_id else each
            for each in document.fences
        )
        return document if fences == document.fences else replace(document.next(), fences=fences)

    return mark


def fence_id(fields: Mapping[str, object]) -> int:
    if type(restore_id := fields.get("fence")) is not int:
        raise BadRequest("fence must be the id of a restore's fence")
    return restore_id


def lift_fences(restore_id: int, document: Document) -> Document:
    """Remove the fences of one restore, if it still has any."""
    kept = tuple(each for each in document.fences if each.id != restore_id)
    return document if kept == document.fences else replace(document.next(), fences=kept)


def _markers(fields: Mapping[str, object], names: Sequence[str]) -> Sequence[str]:
    markers = _list_of(str, fields, "markers") or [""] * len(names)
    if len(markers) != len(names) or any(len(each) > _MAX_MARKER_CHARACTERS for each in markers):
        raise BadRequest(f"markers must have a text of at most {_MAX_MARKER_CHARACTERS} characters for each keyspace")
    return markers


def _list_of[T](kind: type[T], fields: Mapping[str, object], name: str) -> Sequence[T]:
    items = fields.get(name, ())
    if not isinstance(items, list | tuple) or any(type(each) is not kind for each in cast("Sequence[object]", items)):
        raise BadRequest(f"{name} must be a list of {'texts' if kind is str else 'integers'}")
    return cast("Sequence[T]", items)
