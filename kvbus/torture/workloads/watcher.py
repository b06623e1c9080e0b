"""The watch workload, which checks that a watcher sees changes in order and ends with the final state of each key."""

from collections.abc import Mapping
from typing import cast

from kvbus.client.api import requests
from kvbus.client.api.options import default_params
from kvbus.client.api.watch import Change, NodeWatch, Source, WatchState, choose_sources, covers
from kvbus.client.facts import typed_topology
from kvbus.client.replies import Outcome
from kvbus.errors import ClientError
from kvbus.plugins import token_dots
from kvbus.sim.world import World
from kvbus.testing.verdict import Verdict
from kvbus.torture.workloads.script import Runner, Script, ScriptOperation

WATCHED_SEEDS = 3
"""A run has a watcher if its seed is a multiple of this number."""
_PAUSE_SECONDS = 0.2
_HEARTBEAT_SECONDS = 1.0
_DEADLINE_MS = 2000
_DRAIN_SECONDS = 15.0


class Watcher:
    """Watches the keys with ``prefix`` in the keyspace "default", and moves to another node when one fails."""

    def __init__(self, world: World, mode: str, prefix: bytes = b"") -> None:
        self._prefix = prefix
        self._world = world
        self._mode = mode
        self._params = default_params("default", _DEADLINE_MS)
        self._state: WatchState | None = None
        self._followed: dict[Source, None] = {}
        self._failed_addresses: list[str] = []
        self._known: dict[bytes, Change] = {}
        self._count = 0
        self._regression = ""
        Runner(world.timeline, world.open_shell(routing="topology"), self._maintain_watches())

    def verdict(self) -> Verdict:
        """Compare the watcher's view with a scan. Call this after the cluster has recovered and writes have stopped."""
        self._world.timeline.run(_DRAIN_SECONDS)
        stored = {entry.key: entry.values for entry in self._world.client().scan(self._prefix, with_values=True)}
        known = {key: [*change.values] for key, change in self._known.items() if change.values}
        wrong = [key for key in sorted(stored.keys() | known.keys()) if stored.get(key) != known.get(key)]
        reason = self._regression or "the watcher saw the final state of every key"
        if wrong:
            reason = f"{wrong[0]!r} has {stored.get(wrong[0])}, but the watcher last saw {known.get(wrong[0])}"
        return Verdict(checker="watched", ok=not (wrong or self._regression), reason=reason, judged=self._count)

    def _maintain_watches(self) -> Script:
        """Keep a watch open on some node for every partition."""
        while True:
            reply = yield requests.node_request(ScriptOperation, self._params, "topology", (), {})
            if isinstance(reply, Mapping):
                topology = typed_topology(reply)
                count = topology["partitions"]
                self._state = self._state or WatchState(self._params, self._prefix, count, self._is_older)
                followed = {partition for source in self._followed for partition in source.partitions}
                missing = [partition for partition in range(count) if partition not in followed]
                excluded, self._failed_addresses = self._failed_addresses, []
                for source in choose_sources(topology, "default", missing, excluded):
                    self._followed[source] = None
                    shell = self._world.open_shell(source.member.name)
                    Runner(self._world.timeline, shell, self._follow(self._state, source))
            yield _PAUSE_SECONDS

    def _follow(self, state: WatchState, source: Source) -> Script:
        """Receive changes from one node until it fails."""
        steps = NodeWatch(
            state, source, ScriptOperation, lambda: self._world.timeline.now, delivers_initial=True
        ).steps(_HEARTBEAT_SECONDS)
        try:
            operations = next(steps)
            while True:
                self._apply_changes(state)
                outcomes: object = (yield list(operations)) if operations else []
                operations = steps.send(cast("list[Outcome]", outcomes))
        except ClientError:
            self._failed_addresses.append(source.address)
            del self._followed[source]

    def _apply_changes(self, state: WatchState) -> None:
        for change in state.pending:
            key = cast("bytes", change.key)
            before = self._known.get(key)
            # A deletion has no version in a CP keyspace, or once all nodes have garbage-collected its tombstone.
            has_version = change.values or (change.rev is None and change.ctx)
            if before is not None and has_version and self._is_regression(before, change):
                self._regression = (
                    self._regression or f"{key!r}: {change.values} arrived after the newer {before.values}"
                )
            self._known[key] = change
            self._count += 1
        state.pending.clear()

    def _is_regression(self, before: Change, change: Change) -> bool:
        if change.rev is not None:
            return change.rev < (before.rev or 0)
        return change.ctx != before.ctx and self._is_older(change.ctx, before.ctx)

    def _is_older(self, one: bytes | None, other: bytes | None) -> bool:
        return covers(token_dots(self._mode, other or b""), token_dots(self._mode, one or b""))
