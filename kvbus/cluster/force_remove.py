"""The safety check of a force-removal: the remaining members must have every acknowledged write.

A connected member does not necessarily have its data, because its data directory may have been emptied or restored. The
node that proposes the removal therefore asks each member whether its replicas are complete. It checks these *reports*
against the topology document from which the members would be removed.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import NamedTuple

from kvbus.core.backup.advice import SALVAGE_ADVICE
from kvbus.core.links import Links
from kvbus.core.quorum import majority, mask_of
from kvbus.core.topology import Topology
from kvbus.core.topology.document import Document
from kvbus.core.types import NodeIndex
from kvbus.errors import BadRequest, ClientError, NoQuorum
from kvbus.ports.mode import DataState, Mode, ReplicaState, data_state_of

QUERY, REPORT = 0x36, 0x37
"""The frame kinds of a request for a report, and of the report."""
_POLL_SECONDS = 0.25
_VALID_SECONDS = 1.5
_MAX_WAIT_SECONDS = 2.0
"""How long a removal waits for reports, and for replicas that are about to catch up, before it is rejected."""


class Report(NamedTuple):
    """A member's report on its replicas under the topology of ``epoch``.

    The report says whether the member's AP replicas are being rebuilt, and gives the state of its replica in each Raft
    group.
    """

    epoch: int
    is_rebuilding: bool
    groups: Mapping[int, ReplicaState]

    def encode(self, query: int) -> bytes:
        """Return the frame that answers the query with the id ``query``."""
        groups = [[number, *state] for number, state in self.groups.items()]
        fields = {"id": query, "epoch": self.epoch, "rebuilding": self.is_rebuilding, "groups": groups}
        return bytes([REPORT]) + json.dumps(fields).encode()


def decode_report(frame: bytes) -> tuple[int, Report]:
    """Return the query's id and the report.

    Raises:
        ValueError, KeyError, TypeError: The frame is malformed.
    """
    fields = json.loads(frame[1:])
    groups = {int(number): ReplicaState(*map(int, state)) for number, *state in fields["groups"]}
    return int(fields["id"]), Report(int(fields["epoch"]), bool(fields["rebuilding"]), groups)


def own_report(epoch: int, modes: Mapping[str, Mode]) -> Report:
    """Return this node's report."""
    is_rebuilding = any(data_state_of(mode) is DataState.REBUILDING for mode in modes.values())
    # At most one mode has Raft groups. A mode that does not inherit from the ``Mode`` protocol may lack the method.
    states = [mode.replica_states() for mode in modes.values() if hasattr(mode, "replica_states")]
    return Report(epoch, is_rebuilding, {group: state for each in states for group, state in each.items()})


class ForceRemoval:
    """The check of one ``kvbus leave --lost`` request that was sent without ``--force``.

    ``query`` is the id that the members' reports for this request carry.
    """

    def __init__(
        self,
        remove: Callable[[Document], Document],
        topology: Topology,
        links: Links,
        modes: Mapping[str, Mode],
        *,
        raft_mode: Callable[[Document], str | None],
        query: int,
        now: float,
        deadline: float,
    ) -> None:
        self._remove = remove
        self._topology = topology
        self._links = links
        self._modes = modes
        self._raft_mode = raft_mode
        self.query = query
        self.poll_at = self._now = now
        self._patience = min(_MAX_WAIT_SECONDS, (deadline - now) / 2)
        # The epoch of the document that is being checked, and when its check began.
        self._epoch, self._since = 0, now
        # Each member's latest report, with the time of its arrival.
        self._reports: dict[NodeIndex, tuple[float, Report]] = {}

    def poll(self, now: float, send: Callable[[NodeIndex, bytes], object]) -> None:
        """Note the time, and ask the members for new reports if that is due."""
        self._now = now
        if now >= self.poll_at:
            self.poll_at = now + _POLL_SECONDS
            self.record_report(self._links.me, own_report(self._topology.epoch, self._modes), now)
            for node in self._topology.state.living():
                send(node, bytes([QUERY]) + json.dumps(self.query).encode())

    def record_report(self, member: NodeIndex, report: Report, now: float) -> None:
        """Record a member's report."""
        self._reports[member] = now, report

    def forget(self, member: NodeIndex) -> None:
        """Discard the report of a member whose link has changed, since it may have restarted with other data."""
        self._reports.pop(member, None)

    def apply(self, document: Document) -> Document | None:
        """Return the document without the removed members, or None while the check still waits for reports.

        Raises:
            BadRequest: The removal is invalid, or acknowledged writes may be lost.
            NoQuorum: Writes may be lost, and too few members are reachable to decide any membership change.
        """
        after = self._remove(document)
        if after is document:
            return document
        if document.epoch != self._epoch:
            self._epoch, self._since = document.epoch, self._now
        reports = {
            member: report
            for member, (arrived, report) in self._reports.items()
            if report.epoch == document.epoch and self._now - arrived <= _VALID_SECONDS
        }
        is_early = self._now - self._since < self._patience
        reachable = self._links.reachable()
        if is_early and mask_of(after.living()) & reachable & ~mask_of(list(reports)):
            return None
        doubtful = _rebuilding_owners(document, after, reports)
        if self._raft_mode(document) is not None:
            for number in dict.fromkeys(self._topology.raft_group_of):
                doubtful |= _doubtful_replicas(document, after, number, reports, reachable)
        if not doubtful:
            return after
        if is_early:
            return None
        raise _refusal(document, doubtful, reachable)


def _rebuilding_owners(document: Document, after: Document, reports: Mapping[NodeIndex, Report]) -> int:
    """Return a bit mask of the AP owners whose rebuild makes the removal unsafe.

    The removal is unsafe if a majority of a partition's owners are either removed or being rebuilt. An acknowledged
    write may have reached only those owners.
    """
    staying = mask_of(after.living())
    lost = mask_of(document.living()) & ~staying
    rebuilding = staying & mask_of([member for member, report in reports.items() if report.is_rebuilding])
    doubtful = 0
    for owners in map(mask_of, document.owners):
        if owners & lost and (owners & (rebuilding | ~staying)).bit_count() >= majority(owners):
            doubtful |= owners & rebuilding
    return doubtful


def _doubtful_replicas(
    document: Document, after: Document, number: int, reports: Mapping[NodeIndex, Report], reachable: int
) -> int:
    """Return 0 if the Raft group keeps all its committed entries after the removal.

    Otherwise return a bit mask of the members that may lack committed entries.
    """
    staying = mask_of(after.living())
    lost = mask_of(document.living()) & ~staying
    witnesses = mask_of([node for node in document.living() if document.entries[node].member.witness])
    group, move = mask_of(document.owners[number]) | witnesses, document.moves.get(number)
    loses_source = move is not None and move.source is not None and lost >> move.source & 1
    if not group & lost and not loses_source:
        return 0
    states = {
        node: each.groups[number] for node, each in reports.items() if group >> node & 1 and number in each.groups
    }
    voters = staying & mask_of(list(states))
    with_data = voters & mask_of([node for node, state in states.items() if state.has_data])
    # A committed entry is missing from at most this many replicas.
    spare = group.bit_count() - majority(group)
    if voters.bit_count() <= spare:
        return group & staying & ~voters or group & ~staying
    # In a large group that shrinks, the replicas that lack an entry may become a majority.
    new_group = mask_of(after.owners[number]) | witnesses
    may_outvote = majority(group) + majority(new_group) <= group.bit_count()
    # A later removal assumes that every committed entry is on a majority of the smaller group. Check that this will be
    # true.
    dropped = group.bit_count() - new_group.bit_count()
    may_fall_short = dropped > 0 and majority(group) - dropped < majority(new_group)
    if with_data.bit_count() > spare and not may_outvote and not may_fall_short:
        return 0
    current = _current_replicas(states)
    if not with_data & current:
        return group & staying & ~witnesses & ~(with_data & current) or group & ~staying
    if may_outvote and (new_group & ~current).bit_count() >= majority(new_group):
        return new_group & ~current
    if may_fall_short and (new_group & current).bit_count() < majority(new_group):
        return new_group & ~current
    # A removed member that is still running could commit further entries that reach only one remaining replica.
    return new_group if may_outvote and group & lost & reachable else 0


def _current_replicas(states: Mapping[NodeIndex, ReplicaState]) -> int:
    """Return a bit mask of the replicas that have every committed entry.

    ``states`` must include at least one replica of every possible majority.
    """
    newest = max((state.last_term, state.last_index) for state in states.values())
    term = max(state.term for state in states.values())
    current = mask_of([node for node, state in states.items() if (state.last_term, state.last_index) == newest])
    for state in states.values():
        if state.term == term:
            current |= state.caught_up
    return current


def _refusal(document: Document, doubtful: int, reachable: int) -> ClientError:
    def names(mask: int) -> str:
        return ", ".join(entry.member.name for node, entry in enumerate(document.entries) if mask >> node & 1)

    voters = mask_of(document.voters())
    if (alive := (voters & reachable).bit_count()) < (required := majority(voters)):
        absent = names(voters & ~reachable)
        message = f"a membership change needs a majority, and {absent} cannot be reached; nothing was changed"
        return NoQuorum(f"{message}; {SALVAGE_ADVICE}", details={"required": required, "alive": alive})
    return BadRequest(
        f"the remaining members may lack acknowledged writes, because the replicas on {names(doubtful)} are not known "
        "to be complete; start every member that still has its data, upgrade those on an earlier version, and ask "
        "again when they are ready. To continue without such writes: --force"
    )
