"""From the writes that a leader has taken in one tick to entries of their group's log."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from kvbus.consensus.log import GroupLog
from kvbus.errors import ClientError
from kvbus.ports.engine import Engine
from kvbus_modes.cp.raft.entries import Change
from kvbus_modes.cp.requests.counters import Ahead, increments
from kvbus_modes.cp.requests.pending import Request

_SHARED_BYTES = 1 << 20
"""The most that keys and values of an entry of several requests come to."""


@dataclass(slots=True)
class Proposal:
    """The requests that wait for one entry of ``term``, in the order of its keys.

    One that ``is_blind`` writes whatever is there: its outcome is known before it is applied.
    """

    term: int
    requests: Sequence[Request]
    is_blind: bool = False


def proposed(
    requests: Sequence[Request], log: GroupLog, engine: Engine, time_ms: int
) -> tuple[list[bytes], list[Proposal]]:
    """Return the entries that are to follow in ``log``, and who waits for each; increments get their ``answers``.

    Raises:
        CorruptionError: a counter's record is damaged.
    """
    if (shared := _shared(requests, time_ms)) is not None:
        return [shared.encode()], [Proposal(log.term, requests, shared.is_blind)]
    entries: list[bytes] = []
    proposals: list[Proposal] = []
    ahead: Ahead | None = None
    for index, request in enumerate(requests, log.last + 1):
        change = _shared([request], time_ms)
        proposals.append(Proposal(log.term, [request], change is not None and change.is_blind))
        if change is None:
            ahead = ahead or Ahead(log.entries(log.applied + 1, log.last) + entries, log.applied + 1, engine.multi_get)
            change, numbers = increments(request.asked, ahead, time_ms)
            request.answers = [each if isinstance(each, ClientError) else (index, [each]) for each in numbers]
        entries.append(change.encode())
        if ahead is not None:
            ahead.add(entries[-1:])
    return entries, proposals


def _shared(requests: Sequence[Request], time_ms: int) -> Change | None:
    """Return one change for all of them; None where one counts, a key comes twice, or they do not fit together."""
    ttl_ms = requests[0].asked.ttl_ms
    keys: list[bytes] = []
    values: list[bytes | None] = []
    expected: list[bytes | None] = []
    for request in requests:
        asked = request.asked
        if asked.kind != "put" or asked.ttl_ms != ttl_ms:
            return None
        keys += asked.keys
        values += asked.values
        expected += asked.expected
    if len(requests) > 1 and (len(set(keys)) < len(keys) or sum(map(len, filter(None, keys + values))) > _SHARED_BYTES):
        return None
    return Change(keys, values, expected, time_ms, time_ms + ttl_ms if ttl_ms else 0)
