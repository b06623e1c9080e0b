"""The fences of unfinished restores. Source: ADMIN_PROTOCOL.md, "Restore fences".

A restore is a long series of writes. It would silently undo a write that the cluster acknowledges meanwhile, and a
transaction could base its own writes on keys that are only half restored. The topology document therefore lists the
keys that each unfinished restore replaces, and the nodes refuse other clients' writes to them.

The restore's own requests carry the id of its fence. A write with an id that is no longer listed is refused, so a
delayed copy cannot overwrite a write that follows the restore.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from kvbus.core.authorization import Grant
from kvbus.core.backup.marker import MARKER_KEY
from kvbus.core.backup.refusal import RESTORING
from kvbus.core.backup.selection import KeySelection
from kvbus.core.types import Epoch
from kvbus.errors import BadRequest, ClientError, NoQuorum, StaleEpoch

FENCE_LIFTED = "fence_lifted"
"""The ``cause`` with which a node refuses the write of a restore that no longer has its fence."""


class RestoreFence(NamedTuple):
    """The keys of one keyspace that an unfinished restore replaces.

    Attributes:
        id: The epoch in which the fence was opened. The fences of one restore share it.
        partitions: If it is not empty, only the selected keys in these partitions are fenced.
        refuses_reads: Whether the keyspace was empty, so that a read would wrongly report keys as absent.
        command: The command that finishes the restore.
        marker: The encoded marker by which that command recognises its earlier run, once that has passed its checks.
    """

    id: int
    keyspace: str
    selection: KeySelection
    partitions: frozenset[int] = frozenset()
    refuses_reads: bool = False
    command: str = ""
    marker: str = ""

    def holds(self, key: bytes, partition: int) -> bool:
        """Return whether ``key`` is fenced. The marker is not, because it may belong to another restore."""
        return (
            self.selection.selects(key) and (not self.partitions or partition in self.partitions) and key != MARKER_KEY
        )

    def covers(self, other: RestoreFence) -> bool:
        """Return whether every key of ``other`` is known to be fenced."""
        has_partitions = not self.partitions or frozenset[int]() < other.partitions <= self.partitions
        return self.keyspace == other.keyspace and self.selection.covers(other.selection) and has_partitions

    def refusal(self) -> NoQuorum:
        """Return the error for another client's request. Its details let a queue's worker skip the fenced jobs."""
        selected = {"prefix": self.selection.prefix.hex(), "tag": self.selection.tag.hex()}
        return NoQuorum(
            f"a restore is replacing these keys of {self.keyspace}, so the request was not applied; retry when it has "
            "finished; if it was interrupted, run the kvbus restore command that kvbus status shows, or abandon it "
            f"with: {self.abandon_command}",
            details={"cause": RESTORING, "restore": self.id, **({} if self.partitions else selected)},
        )

    def describe(self) -> str:
        """Return what an operator needs to know about a fence that may have outlived its command."""
        refused = "reads and writes" if self.refuses_reads else "writes"
        keys = "some keys" if self.selection.is_partial or self.partitions else "all keys"
        return (
            f"a restore into {self.keyspace} is unfinished, so {keys} of it refuse {refused}; if the restore is no "
            f"longer running, finish it with: {self.command or 'the same command'}; or abandon it with: "
            f"{self.abandon_command}"
        )

    @property
    def abandon_command(self) -> str:
        return f"kvbus restore --abandon {self.id}"

    def to_fields(self) -> dict[str, object]:
        return {
            "id": self.id,
            "keyspace": self.keyspace,
            "prefix": self.selection.prefix.hex(),
            "tag": self.selection.tag.hex(),
            "partitions": sorted(self.partitions),
            "refuses_reads": self.refuses_reads,
            "command": self.command,
            "marker": self.marker,
        }

    @classmethod
    def from_fields(cls, fields: Mapping[str, Any]) -> RestoreFence:
        selection = KeySelection(bytes.fromhex(fields["prefix"]), bytes.fromhex(fields["tag"]))
        partitions = frozenset[int](fields["partitions"])
        details = fields["refuses_reads"], fields["command"], fields["marker"]
        return cls(fields["id"], fields["keyspace"], selection, partitions, *details)


def visible_fences(fences: Sequence[RestoreFence], grant: Grant | None) -> Iterator[RestoreFence]:
    """Yield the fences of a client's keyspaces. Only an administrator gets the commands, which locate the backups."""
    for each in fences:
        if grant is None or grant.role == "admin":
            yield each
        elif grant.keyspaces is None or each.keyspace in grant.keyspaces:
            yield each._replace(command="", marker="")


def restore_write_error(restore_id: int, fences: Sequence[RestoreFence], epoch: Epoch) -> ClientError | None:
    """Return why a restore may not write to a keyspace that has ``fences`` in ``epoch``, or None if it may."""
    if any(each.id == restore_id for each in fences):
        return None
    if restore_id > epoch:
        return StaleEpoch("the node does not know the restore's fence yet; the write was not applied; send it again")
    return BadRequest(
        f"restore {restore_id} has finished, was abandoned, or was taken over by another run; see kvbus status",
        details={"cause": FENCE_LIFTED},
    )
