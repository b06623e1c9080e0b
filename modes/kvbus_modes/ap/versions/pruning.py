"""Vector clock pruning: the rule that replaces the entries of a record's retired actors with watermarks.

A server continues only its newest epoch in a record. Its earlier actors are therefore *retired*: they never write to
the key again. Dropping their entries would be unsafe, because an old replica could then bring back the versions that
they wrote. Pruning instead *adds* dots to a context. It adds the dots of retired actors that no node holds, so that one
watermark (see :mod:`context`) can stand for all retired actors of a server.

This is safe only if no member holds another dot of these actors. Members check this by comparing a *summary* of the
retired actors. Writes of the current actors do not change the summary, so a key can be pruned while it is written.

A pruned sibling keeps its dot. A new version would survive a concurrent delete of the old one.

Source: RECORD.md, "Pruning".
"""

from collections.abc import Iterable
from functools import cache
from operator import eq, itemgetter
from struct import Struct
from typing import NamedTuple

from kvbus_modes.ap.versions.context import ENTRY, ENTRY_BYTES, VECTOR_OF_ONE, Watermarks, join_all
from kvbus_modes.ap.versions.record import EXPIRING, EXPIRY_BYTES, ONE_BYTES, Sibling, decode_record, encode_record
from kvbus_modes.ap.versions.typed import encode_retired_shares, with_merged_shares

_KEPT_ENTRIES = 2
"""The number of entries of one server that remain after pruning: its watermark and its newest actor."""
_CONTEXT_HEAD_BYTES = len(VECTOR_OF_ONE)
_context_length_field = itemgetter(slice(ONE_BYTES - 8, ONE_BYTES - 4))
"""Returns the encoded length of a record's first context."""
_flags_and_context_bytes = Struct("<31xBI").unpack_from
_vector_count = Struct("<xI").unpack_from


class Retired(NamedTuple):
    """The retired actors of a record.

    Attributes:
        siblings: The decoded record.
        is_typed: Whether the values are typed states, whose counter shares are pruned too.
        watermarks: The watermarks that replace the retired actors.
        successors: Maps each of these servers to its newest epoch, which shows that the earlier ones are retired.
        summary: Bytes that are equal for two records if they hold the same writes of the same retired actors.
        removable: The number of actors that pruning removes.
    """

    siblings: list[Sibling]
    is_typed: bool
    watermarks: Watermarks
    successors: dict[int, int]
    summary: bytes
    removable: int

    def pruned(self) -> bytes:
        """Return the pruned record. Every member must have had this summary, or no record, in two rounds."""
        return encode_record(
            [
                sibling._replace(
                    context=sibling.context.with_watermarks(self.watermarks),
                    value=with_merged_shares(sibling.value, self.watermarks) if self.is_typed else sibling.value,
                )
                for sibling in self.siblings
            ]
        )


def find_retired(record: bytes, *, is_typed: bool) -> Retired | None:
    """Return the retired actors of ``record``.

    Return None if pruning would remove no entry, or if the siblings differ in what they have seen of these actors.

    Raises:
        ValueError: The record or the typed state in one of its siblings is malformed.
    """
    siblings = decode_record(record)
    known = join_all((sibling.context for sibling in siblings), (sibling.dot for sibling in siblings))
    epochs: dict[int, list[int]] = {}
    for server, epoch in sorted(known.events):
        epochs.setdefault(server, []).append(epoch)
    epochs = {server: server_epochs for server, server_epochs in epochs.items() if len(server_epochs) > _KEPT_ENTRIES}
    watermarks = {server: server_epochs[-2] for server, server_epochs in epochs.items()}
    successors = {server: server_epochs[-1] for server, server_epochs in epochs.items()}
    retired = known.below(watermarks)
    if not watermarks or not all(
        sibling.context.below(watermarks) == retired and _follows(sibling, successors) for sibling in siblings
    ):
        return None
    summary = retired.to_bytes() + b"".join(ENTRY.pack(*actor, 0) for actor in successors.items())
    if is_typed:
        # A delete by a current actor changes the floors of retired shares, and the contexts do not show that.
        shares = [encode_retired_shares(sibling, watermarks) for sibling in siblings]
        if len(set(shares)) > 1:
            return None
        summary += shares[0]
    return Retired(siblings, is_typed, watermarks, successors, summary, len(retired.events) - len(watermarks))


def _follows(sibling: Sibling, successors: dict[int, int]) -> bool:
    """Return whether ``sibling`` was written after the actors had retired, so that none of them can have replaced it.

    Otherwise a write that returns from a backup could replace the sibling while the sibling's watermark covers that
    write, and a merge would keep neither.
    """
    return all(actor == sibling.dot[0] or actor in sibling.context.events for actor in successors.items())


def may_be_prunable(records: Iterable[bytes], actors: int) -> bool:
    """Return False if all contexts are too short for :func:`keys_to_prune`, which most writes can then skip."""
    return not _short_lengths(actors).issuperset(map(_context_length_field, records))


@cache
def _short_lengths(actors: int) -> frozenset[bytes]:
    return frozenset(size.to_bytes(4, "little") for size in range((actors + _KEPT_ENTRIES) * ENTRY_BYTES))


def keys_to_prune(pairs: Iterable[tuple[bytes, bytes]], actors: int) -> list[bytes]:
    """Return the keys of the (key, record) pairs from whose first context about ``actors`` entries can be removed.

    This is a quick estimate that decodes no record.
    """
    min_bytes = (actors + _KEPT_ENTRIES) * ENTRY_BYTES
    return [
        key
        for key, record in pairs
        if len(record) > ONE_BYTES + min_bytes
        and _flags_and_context_bytes(record)[1] > min_bytes
        and _removable(record) >= actors
    ]


def _removable(record: bytes) -> int:
    context = ONE_BYTES + (EXPIRY_BYTES if _flags_and_context_bytes(record)[0] == EXPIRING else 0)
    first = context + _CONTEXT_HEAD_BYTES
    # The lowest byte of each entry's server. The entries of one server are adjacent.
    servers = record[first : first + _vector_count(record, context)[0] * ENTRY_BYTES : ENTRY_BYTES]
    return sum(map(eq, servers, servers[_KEPT_ENTRIES:]))
