"""The CP mode's part in switching a keyspace to another mode, or from another mode.

The switch reads each Raft group from one replica. That replica may lag, so the last pass begins with a *barrier*: an
entry that is proposed after all clients' writes have finished. A replica that has applied it has all those writes.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from struct import error as struct_error

from kvbus.core.backup.page import Page
from kvbus.core.keyspace import AFTER_KEYS, Keyspace
from kvbus.core.locator import Locator
from kvbus.core.request import Call
from kvbus.core.tick import Effects, Tick
from kvbus.core.topology import Topology
from kvbus.errors import ClientError, NoQuorum
from kvbus.ports.switch import Row
from kvbus_modes.cp.export import CpExporter
from kvbus_modes.cp.frames import NotLeader, OperationResult
from kvbus_modes.cp.replicas import Replicas
from kvbus_modes.cp.requests.calls import by_group
from kvbus_modes.cp.requests.dispatch import Dispatcher
from kvbus_modes.cp.requests.group_request import (
    Load,
    Puts,
)

Results = Sequence[OperationResult] | NotLeader


class CpSwitcher:
    """See :class:`kvbus.ports.switch.Switcher`."""

    def __init__(
        self,
        topology: Topology,
        locators: Mapping[str, Locator],
        replicas: Replicas,
        dispatcher: Dispatcher,
        exporter: CpExporter,
    ) -> None:
        self._topology, self._locators = topology, locators
        self._replicas, self._dispatcher, self._exporter = replicas, dispatcher, exporter

    def check_replicas(self, partitions: Sequence[int]) -> None:
        """Reject a replica that has dropped its records, or that this node does not have."""
        replicas = self._replicas
        for group in self._groups(partitions):
            if not (replicas.data_replica(group) and replicas.is_voter(group)) or replicas.store.is_removing(group):
                raise NoQuorum("one of the node's Raft replicas is being rebuilt; wait until the node is ready")

    def barrier(
        self, source: Keyspace, partitions: Sequence[int], deadline_ms: int, now: float, out: Effects
    ) -> Callable[[], bool]:
        """Commit an entry in each group. The entry deletes a key that no client can use."""
        groups, outcomes = self._groups(partitions), dict[int, OperationResult]()

        def on_response(group: int, results: Results, term: int, now: float, out: Effects) -> None:
            assert not isinstance(results, NotLeader), "only a peer's request is redirected"
            outcomes[group] = results[0]

        def has_passed() -> bool:
            self.check_replicas(partitions)
            for group, outcome in outcomes.items():
                if isinstance(outcome, ClientError):
                    raise outcome
                if self._replicas.groups[group].log.applied_index < outcome[0]:
                    return False
            return len(outcomes) == len(groups)

        for group in groups:
            key = source.engine_head(group) + AFTER_KEYS
            request = Puts(source.space, group, deadline_ms, "put", [key], [None], [None])
            self._dispatcher.begin(request, partial(on_response, group), now, out, from_peer=False)
        return has_passed

    def resolve(
        self, source: Keyspace, records: Mapping[bytes, Sequence[bytes]], wall_ms: int, *, keeps_newest: bool
    ) -> Page:
        """Return the value of each record. A key has only one, because it is read from one replica."""
        page = Page()
        try:
            self._exporter.add_rows(page, source, [(key, record) for key, (record,) in records.items()], wall_ms)
        except (IndexError, struct_error) as error:
            raise ValueError("a record is too short") from error
        return page

    def load(
        self, target: Keyspace, rows: Sequence[Row], call: Call, deadline_ms: int, tick: Tick, out: Effects
    ) -> None:
        """Propose one entry in each group of the rows."""
        keys = self._locators[target.name].engine_keys([row.key for row in rows])
        for group, slots in by_group(keys, self._topology.raft_group_of).items():
            values = [rows[slot].value for slot in slots]
            expiries_ms = [rows[slot].expiry_ms for slot in slots]
            request = Load(target.space, group, deadline_ms, [keys[slot] for slot in slots], values, expiries_ms)
            self._dispatcher.begin(request, partial(_complete, call, slots), tick.now, out, from_peer=False)

    def _groups(self, partitions: Sequence[int]) -> list[int]:
        return list(dict.fromkeys(self._topology.raft_group_of[partition] for partition in partitions))


def _complete(call: Call, slots: Sequence[int], results: Results, term: int, now: float, out: Effects) -> None:
    assert not isinstance(results, NotLeader), "only a peer's request is redirected"
    for slot, result in zip(slots, results, strict=True):
        if call.refuse(slot, result) if isinstance(result, ClientError) else call.settle(slot, None):
            out.reply(call)
