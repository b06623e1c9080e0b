"""A simulator for one Raft group. Disks can lose unsynced data, and invariants are checked after every step."""

from functools import partial
from random import Random
from typing import Any

from kvbus.consensus.group import Group
from kvbus.consensus.log import GroupLog
from kvbus.consensus.messages import HeartbeatResponse, Message, Outgoing, Output
from kvbus.core.types import NodeIndex
from kvbus.errors import ReadOnly
from kvbus.plugins import engine_plugin
from kvbus.ports.engine import Engine, EngineSettings
from kvbus.sim.disk import MemoryDisk
from kvbus.sim.timeline import Timeline
from tests.workers import NO_WORKER

GROUP = 7
TICK_SECONDS = 0.02


class RaftWorld:
    """Nodes 0, 1, …, each with one replica. ``applied[i]`` lists the entries that node ``i`` has applied, in order.

    ``loss`` is the probability that a message is dropped. ``cut`` holds the pairs of nodes that cannot communicate.
    ``doubled`` is the probability that a heartbeat response is delivered again up to three seconds later, regardless of
    ``cut``. Replicas start as voters unless ``new`` is true.
    """

    doubled = 0.0

    def __init__(
        self, nodes: int = 3, *, seed: int = 0, loss: float = 0.0, group: Any = Group, new: bool = False
    ) -> None:
        self.rng, self.time, self.loss, self._make = Random(seed), Timeline(), loss, group
        self.disks = [MemoryDisk() for _ in range(nodes)]
        self.engines: dict[int, Engine] = {}
        self.groups: dict[int, Group] = {}
        self.down = dict.fromkeys(range(nodes))
        self.cut: set[frozenset[int]] = set()
        self.starts = [0] * nodes
        self.applied: list[list[tuple[int, bytes]]] = [[] for _ in range(nodes)]
        self.history: list[tuple[int, bytes]] = []
        self.leaders: dict[int, int] = {}
        self.read: list[tuple[int, Any, int]] = []
        self.lost: list[object] = []
        self._held: dict[int, list[Outgoing]] = {}
        self._syncing: dict[int, None] = {}
        for i in range(nodes):
            self.start(i, is_voter=not new)

    def start(self, i: int, *, is_voter: bool = False) -> None:
        """Start node ``i`` from its disk."""
        self.starts[i] += 1
        self.engines[i] = engine_plugin("memory")(
            self.disks[i], EngineSettings(), worker=NO_WORKER, clock=lambda: self.time.now
        )
        if is_voter:
            GroupLog(self.engines[i].raft_log, GROUP, 1).promote()
        members = [NodeIndex(each) for each in range(len(self.disks))]
        self.groups[i] = self._make(
            GROUP, NodeIndex(i), members, self.engines[i].raft_log, self.time.now,
            random=Random(f"{self.rng.random()}"), timing=self._timing(), incarnation=self.starts[i],
        )  # fmt: skip
        self._held[i] = []
        self._syncing.pop(i, None)
        self.applied[i] = self.history[: self.groups[i].log.applied_index]
        del self.down[i]
        for other in self.groups:
            if other != i and other not in self.down:
                self._do(other, lambda group, out: group.reconnected(NodeIndex(i), out))
        self._tick(i, self.starts[i])

    def crash(self, i: int) -> None:
        """Simulate a power failure of node ``i``. Any part of its unsynced data may be lost."""
        self.down[i] = None
        self.disks[i] = self.disks[i].crash(self.rng)

    def leader(self) -> int | None:
        """Return the leader with the highest term, or None if there is no leader."""
        leading = [(group.log.term, i) for i, group in self.groups.items() if i not in self.down and group.leader_state]
        return max(leading)[1] if leading else None

    def wait_for_leader(self, seconds: float = 10.0) -> int:
        """Advance time until a leader has committed its first entry, and return that leader."""

        def has_one() -> bool:
            found = self.leader()
            leader_state = None if found is None else self.groups[found].leader_state
            return (
                found is not None
                and leader_state is not None
                and self.groups[found].commit_index >= leader_state.noop_index
            )

        self.time.run(seconds, until=has_one)
        assert has_one(), f"no leader within {seconds} s"
        found = self.leader()
        assert found is not None
        return found

    def propose(self, i: int, entry: bytes) -> int:
        """Propose an entry on the leader ``i`` and return its index."""
        found: list[int] = []
        self._do(i, lambda group, out: found.append(group.propose([entry], out)))
        return found[0]

    def ask(self, i: int, token: object) -> None:
        """Request a read from the leader ``i``. A confirmed read is added to ``read`` with the applied index."""
        self._do(i, lambda group, out: group.request_read_index(token))

    def _timing(self) -> Any:
        from kvbus.consensus.leader import Timing

        return Timing()

    def _tick(self, i: int, start: int) -> None:
        if i not in self.down and start == self.starts[i]:
            self._do(i, lambda group, out: group.tick(self.time.now, out))
            self.time.at(self.time.now + TICK_SECONDS, partial(self._tick, i, start))

    def _do(self, i: int, act: Any) -> None:
        if i in self.down:
            return
        out, group = Output(), self.groups[i]
        act(group, out)
        while out.groups_to_apply:
            out.groups_to_apply = {}
            self._apply(i)
            group.release_reads(out)
        self._held[i] += out.messages
        self.read += [(i, token, len(self.applied[i])) for token in out.ready_reads]
        self.lost += out.dropped_reads
        self._release(i)
        if i not in self._syncing and self.engines[i].applied_lsn > self.engines[i].durable_lsn:
            self._syncing[i] = None
            self.time.at(
                self.time.now + self.rng.choice([0.0005, 0.005, 0.03]), partial(self._synced, i, self.starts[i])
            )
        self.judge()

    def _apply(self, i: int) -> None:
        group, log = self.groups[i], self.engines[i].raft_log
        first, last = group.log.applied_index + 1, group.applicable_index
        for index, entry in enumerate(group.log.entries(first, last), first):
            self.applied[i].append((index, entry))
            if len(self.history) < index:
                self.history.append((index, entry))
        log.apply(GROUP, last, [b"k%d" % last], [b"v"])

    def _synced(self, i: int, start: int) -> None:
        if i in self.down or start != self.starts[i]:
            return
        del self._syncing[i]
        try:
            self.engines[i].commit()
        except ReadOnly:
            self._held[i] = [each for each in self._held[i] if each[-1] <= self.engines[i].durable_lsn]
            self._do(i, lambda group, out: group.append_failed(self.time.now, out))
            return
        self._do(i, lambda group, out: group.persisted(self.engines[i].durable_lsn, self.time.now, out))

    def _release(self, i: int) -> None:
        durable = self.engines[i].durable_lsn
        for _, peer, message, after_lsn in self._held[i]:
            if after_lsn <= durable and self.rng.random() >= self.loss:
                arrival = self.time.now + self.rng.uniform(0.0001, 0.002)
                start = self.starts[peer]
                self.time.at(arrival, partial(self._arrive, i, peer, message, start))
                if self.doubled and isinstance(message, HeartbeatResponse) and self.rng.random() < self.doubled:
                    late = arrival + self.rng.uniform(0, 3)
                    self.time.at(late, partial(self._take, i, peer, message, start))
        self._held[i] = [each for each in self._held[i] if each[-1] > durable]

    def _arrive(self, sender: int, i: int, message: Message, start: int) -> None:
        if frozenset((sender, i)) not in self.cut:
            self._take(sender, i, message, start)

    def _take(self, sender: int, i: int, message: Message, start: int) -> None:
        if start == self.starts[i]:
            self._do(i, lambda group, out: group.step(NodeIndex(sender), message, self.time.now, out))

    def judge(self) -> None:
        """Check that each term has one leader, that all nodes apply one history in order, and that leaders have it."""
        for i, group in self.groups.items():
            if i in self.down:
                continue
            group.check_invariants()
            if group.leader_state is not None:
                assert self.leaders.setdefault(group.leader_state.term, i) == i, (
                    f"two leaders in term {group.leader_state.term}"
                )
                assert group.log.last_index >= len(self.history) or group.log.term < max(self.leaders)
            assert self.applied[i] == self.history[: len(self.applied[i])]
