"""Turns client operations into one request per Raft group, and passes each to the dispatcher or to a stale read."""

from collections.abc import Mapping, Sequence
from functools import partial

from kvbus.core.keyspace import keyspace_dropped
from kvbus.core.locator import Locator
from kvbus.core.request import RequestColumns
from kvbus.core.tick import Effects
from kvbus.core.transaction import TXN
from kvbus.errors import Corrupt
from kvbus.ports.mode import ModeContext
from kvbus_modes.cp.frames import NotLeader, OperationResult
from kvbus_modes.cp.replicas import Replicas
from kvbus_modes.cp.requests.calls import Calls, split_operations
from kvbus_modes.cp.requests.dispatch import Dispatcher
from kvbus_modes.cp.requests.engine_reads import read_from_engine
from kvbus_modes.cp.requests.group_request import (
    GroupRequest,
)
from kvbus_modes.cp.requests.pending import OnResponse


class Router:
    """Routes the operations of this node's clients. ``locators`` maps the keys of each keyspace to partitions."""

    def __init__(
        self,
        context: ModeContext,
        locators: Mapping[str, Locator],
        replicas: Replicas,
        dispatcher: Dispatcher,
        calls: Calls,
    ) -> None:
        self._context, self._locators = context, locators
        self._replicas, self._dispatcher, self._calls = replicas, dispatcher, calls

    def route(self, columns: RequestColumns, started_at: float, now: float, out: Effects) -> None:
        """Dispatch operations to their leaders. ``started_at`` is the time at which the operations arrived.

        Stale reads are served locally if possible.
        """
        locator, group_of = self._locators.get(columns.keyspace), self._context.topology.raft_group_of
        if locator is None or locator.keyspace.typed != (columns.calls[0].view is not None):
            # The operations were waiting in a batch, or for a local read, when the keyspace was dropped.
            self._calls.complete(
                columns, 0, started_at, [keyspace_dropped(columns.keyspace)] * len(columns.keys), 0, now, out
            )
            return
        if columns.kind == TXN:
            columns = self._calls.reject_misplaced(columns, locator, started_at, now, out)
        complete = self._complete_with_leader if columns.options.with_leader else self._calls.complete
        for part, group_request in split_operations(columns, locator, group_of, self._context.limits):
            on_response = partial(complete, part, group_request.group, started_at)
            results = self.read_stale(group_request, now, out) if columns.options.stale else None
            if results is None:
                self._dispatcher.begin(
                    group_request, on_response, now, out, from_peer=False, waited_seconds=now - started_at, columns=part
                )
            else:
                on_response(results, 0, now, out)

    def _complete_with_leader(
        self,
        columns: RequestColumns,
        group_id: int,
        started_at: float,
        response: Sequence[OperationResult] | NotLeader,
        term: int,
        now: float,
        out: Effects,
    ) -> None:
        """Complete writes, and add the group's leader to their replies if this node knows it."""
        self._calls.complete(columns, group_id, started_at, response, term, now, out)
        group = self._replicas.groups.get(group_id)
        if group is not None and group.leader is not None:
            for call in columns.calls:
                call.fields = {**(call.fields or {}), "leader": group.leader}

    def send_to_leader(self, group_request: GroupRequest, on_response: OnResponse, now: float, out: Effects) -> None:
        """Send one request to the leader of its group, which may be this node."""
        self._dispatcher.begin(group_request, on_response, now, out, from_peer=False)

    def catch_up_for_stale_read(self, group_id: int, now: float, out: Effects) -> bool:
        """Apply the local replica's committed entries. Return False if this node cannot serve stale reads."""
        group = self._replicas.data_replica(group_id)
        if group is None or not self._replicas.is_voter(group_id) or group_id in self._context.topology.lost_groups:
            return False
        self._dispatcher.apply(group, now, out)
        return True

    def read_stale(self, group_request: GroupRequest, now: float, out: Effects) -> list[OperationResult] | None:
        """Serve a stale read from the local replica. Return None if that replica is not a voter or is unreadable."""
        if not self.catch_up_for_stale_read(group_request.group, now, out):
            return None
        results, _ = read_from_engine(self._context.engine, group_request, self._replicas.wall_ms)
        if isinstance(results[0], Corrupt):
            self._replicas.corrupt_replicas.suspect(group_request.group)
            return None
        return results
