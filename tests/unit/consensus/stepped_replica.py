"""One Raft replica that a test drives message by message."""

from random import Random

from kvbus.consensus.group import Group
from kvbus.consensus.leader import Timing
from kvbus.consensus.log import GroupLog
from kvbus.consensus.messages import AppendResponse, Message, Outgoing, Output, VoteResponse
from kvbus.core.types import NodeIndex
from kvbus.plugins import engine_plugin
from kvbus.ports.engine import EngineSettings
from kvbus.sim.disk import MemoryDisk
from tests.workers import NO_WORKER

GROUP = 3
Sent = list[tuple[int, Message]]


class Replica:
    """Node ``me`` of ``size``. A step returns the messages that may be sent now. Others wait for :meth:`commit`."""

    def __init__(
        self,
        size: int = 3,
        disk: MemoryDisk | None = None,
        log: tuple[int, ...] = (),
        me: int = 0,
        election_seconds: float = 1.0,
    ) -> None:
        self.disk, self.now = disk or MemoryDisk(), 100.0
        self.engine = engine_plugin("memory")(self.disk, EngineSettings(), worker=NO_WORKER, clock=lambda: self.now)
        if disk is None:
            GroupLog(self.engine.raft_log, GROUP, 1).promote()
        if log:
            self.engine.raft_log.append(GROUP, 1, log, [b"%d" % term for term in log])
        self.engine.commit()
        members = [NodeIndex(node) for node in range(size)]
        self.delays, self.ranks = {}, {}
        self.group = Group(
            GROUP,
            members[me],
            members,
            self.engine.raft_log,
            self.now,
            random=Random(0),
            timing=Timing(election_seconds=election_seconds),
            delays=self.delays,
            connected=lambda: (1 << size) - 1 if self.ranks else 0,
            rank=lambda member: self.ranks.get(member, 0),
        )
        self.out, self._held = Output(), list[Outgoing]()

    def hear(self, peer: int, message: Message) -> Sent:
        self.group.step(NodeIndex(peer), message, self.now, self.out)
        return self._sent()

    def wait(self, seconds: float) -> Sent:
        self.now += seconds
        self.group.tick(self.now, self.out)
        return self._sent()

    def commit(self) -> Sent:
        self.group.persisted(self.engine.commit(), self.now, self.out)
        return self._sent()

    def propose(self, *entries: bytes) -> Sent:
        self.group.propose(entries, self.out)
        return self._sent()

    def leader_state(self) -> int:
        """Win an election unanimously and return the term."""
        self.wait(3.0)
        term = self.group.log.term + 1
        for peer in range(1, self.size):
            self.hear(peer, VoteResponse(term, True, True))
        self.commit()
        for peer in range(1, self.size):
            self.hear(peer, VoteResponse(term, True, False))
        assert self.group.leader_state is not None
        self.commit()
        return term

    @property
    def size(self) -> int:
        return len(self.group._peers) + 1

    def _sent(self) -> Sent:
        waiting, self._held = [*self._held, *self.out.messages], []
        self.out.messages.clear()
        durable = self.engine.durable_lsn
        self._held = [each for each in waiting if each[-1] > durable]
        return [(peer, message) for _, peer, message, after_lsn in waiting if after_lsn <= durable]


def leader_with_commit() -> tuple[Replica, int]:
    """Return a leader whose first entry is committed and applied, and its term."""
    replica = Replica()
    term = replica.leader_state()
    replica.hear(1, AppendResponse(term, 1, True))
    replica.engine.raft_log.apply(GROUP, 1, [], [])
    return replica, term
