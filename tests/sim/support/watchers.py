"""Watches on simulated clusters, through the client or through the protocol."""

from collections.abc import Sequence
from typing import cast

from kvbus.client.api.operation import Operation
from kvbus.client.api.options import default_params
from kvbus.client.api.watch import Change, NodeWatch, Source, Steps, Watch, WatchState, choose_sources, covers
from kvbus.client.replies import Fields, Outcome
from kvbus.errors import ClientError
from kvbus.plugins import token_dots
from kvbus.testing.harness.simulated import SimulatedCluster

PARAMS = default_params("default", 1000)


def start(shell, prefix=b"", keyspace="default", *, initial=True, holds=False):
    watch = Watch(PARAMS, prefix, keyspace, initial=initial, beat_s=1.0)
    shell.machine.watches.add(watch, holds_operations=holds)
    shell._schedule()
    return watch


def read(watch):
    return [(change.key, change.value) for change in iter(watch.pop_change, None) if change.key is not None]


def is_older(one: bytes | None, other: bytes | None) -> bool:
    return covers(token_dots("ap", other or b""), token_dots("ap", one or b""))


class Watcher:
    """A watcher that uses simulated clients and runs step by step. It switches to another node if a request fails."""

    def __init__(
        self, cluster: SimulatedCluster, keyspace: str, prefix: bytes = b"", *, is_initial: bool = True
    ) -> None:
        self.cluster, self.keyspace = cluster, keyspace
        self.changes: list[Change] = []
        self.is_fresh = False
        self.beat_seconds = 0.2
        self._is_initial = is_initial
        topology = self._topology()
        self._count = len(cast("Sequence[object]", topology["owners"]))
        self._told = WatchState(default_params(keyspace, 1000), prefix, self._count, is_older)
        self._following: dict[Source, Steps] = {}
        self._shunned: list[str] = []
        self._begun = False

    def _topology(self) -> Fields:
        return self.cluster.client(deadline_ms=1000).topology()

    def _run(self, source: Source, operations: Sequence[Operation]) -> Sequence[Outcome]:
        client = self.cluster.client(source.member.name, keyspace=self.keyspace, deadline_ms=1000)
        return client._many(operations)

    def step(self) -> None:
        """Fetch all changes that are currently available."""
        followed = {each for source in self._following for each in source.partitions}
        self.is_fresh = False
        if missing := [each for each in range(self._count) if each not in followed]:
            try:
                found = choose_sources(self._topology(), self.keyspace, missing, self._shunned)
            except ClientError:
                return
            self._shunned = []
            for source in found:
                following = NodeWatch(
                    self._told, source, Operation, self.cluster.now, delivers_initial=self._is_initial or self._begun
                )
                self._following[source] = following.steps(self.beat_seconds)
        for source, steps in list(self._following.items()):
            try:
                operations = next(steps)
                while operations:
                    operations = steps.send(self._run(source, operations))
            except ClientError:
                del self._following[source]
                self._shunned.append(source.address)
        self.changes += self._told.pending
        self._told.pending.clear()
        self.is_fresh = self._begun = (
            len({each for source in self._following for each in source.partitions}) == self._count
        )

    @property
    def state(self) -> dict[bytes, tuple[bytes, ...]]:
        """The values of all existing keys, according to the changes received so far."""
        found = {cast("bytes", change.key): tuple(change.values) for change in self.changes}
        return {key: values for key, values in found.items() if values}
