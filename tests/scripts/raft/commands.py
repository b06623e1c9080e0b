"""The commands of the Raft scripts, which drive the replicas of one group message by message.

The clock is shared, but a replica's timers run only in ``tick`` and ``wait``. An entry is one word, and applying it
stores that word as a key. The output shows the messages, each change of a role or a term, and the leader's commits. A
message with the arrow ``-x`` is lost.
"""

from contextlib import redirect_stdout
from functools import partial
from itertools import count
from random import Random

from kvbus.consensus.group import Group
from kvbus.consensus.leader import Timing
from kvbus.consensus.log import GroupLog
from kvbus.consensus.messages import (
    AppendEntries,
    AppendResponse,
    Heartbeat,
    HeartbeatResponse,
    Output,
    RequestVote,
    TimeoutNow,
    VoteResponse,
)
from kvbus.core.keyspace import AFTER_ALL, Keyspace
from kvbus.core.tick import Effects, Tick
from kvbus.core.topology import Member, Topology
from kvbus.plugins import engine_plugin
from kvbus.ports.engine import EngineSettings
from kvbus.sim.disk import MemoryDisk
from kvbus.wire.peer_frames import HEAD_BYTES
from kvbus_modes.cp import frames
from kvbus_modes.cp.raft.snapshots import read_part
from tests.scripts.runner import index_of, name_of
from tests.unit.cp.stores import group_store, new_snapshots
from tests.workers import NO_WORKER

GROUP = 0
KEYSPACE = Keyspace(name="default", mode="cp")
KEY_PREFIX = KEYSPACE.engine_head(0)
HEARTBEAT_SECONDS, LONGEST_TIMEOUT_SECONDS = Timing().heartbeat_seconds, 2 * Timing().election_seconds


class Commands:
    def __init__(self):
        # The replicas start long before the script, because stricter election rules apply just after a start.
        self._now = 100.0
        self._replicas, self._in_flight, self._isolated = [], [], set()

    def cluster(self, size):
        """Start a group of voters with empty logs."""
        self._replicas = [Replica(index, int(size), is_voter=True) for index in range(int(size))]

    def wipe(self, node):
        """Restart a node with an empty disk."""
        self._replicas[index_of(node)] = Replica(index_of(node), len(self._replicas), is_voter=False)

    def restart(self, node):
        """Restart a node from its disk. It loses the writes that are not durable."""
        disk = self._replica(node).disk.kill()
        self._replicas[index_of(node)] = Replica(index_of(node), len(self._replicas), is_voter=False, disk=disk)

    def remove(self, node):
        """Remove a node from the group, as a topology change does. That node is cut off and does not learn of it."""
        self.isolate(node)
        members = [index for index in range(len(self._replicas)) if index != index_of(node)]
        for index in members:
            self._replicas[index].group.set_members(members, self._now, Output())

    def isolate(self, node):
        """Drop all messages from and to a node."""
        self._isolated.add(index_of(node))

    def heal(self):
        self._isolated.clear()

    def stall_disk(self, node):
        """Keep a node's writes from becoming durable until ``sync``."""
        self._replica(node).is_stalled = True

    def sync(self, node):
        self._replica(node).is_stalled = False
        self._step(index_of(node), lambda output, effects: None)

    def avoid(self, node, other):
        """Make a node rank another one as slow."""
        self._replica(node).avoided.add(index_of(other))

    def tick(self, node, seconds):
        """Advance the clock, and run the timers of one node."""
        self._now += float(seconds)
        self._step(index_of(node), partial(self._replica(node).tick, self._now))

    def wait(self, seconds):
        """Run the timers of all nodes and deliver their messages for a while, without showing the messages."""
        for _ in range(round(float(seconds) / HEARTBEAT_SECONDS)):
            self._now += HEARTBEAT_SECONDS
            for index, replica in enumerate(self._replicas):
                self._step(index, partial(replica.tick, self._now), shows_messages=False)
            self.settle()

    def time_out(self, node):
        """Advance the clock beyond every election timeout, and run the timers of one node."""
        self.tick(node, LONGEST_TIMEOUT_SECONDS)

    def elect(self, node):
        """Let a node time out and the group settle, and show only the outcome."""
        with redirect_stdout(None):
            self.time_out(node)
            self._spread_commit(node)
        print(self._replica(node).role)

    def propose(self, node, *entries):
        group = self._replica(node).group
        self._step(index_of(node), lambda output, _: group.propose([each.encode() for each in entries], output))

    def commit(self, node, *entries):
        """Propose entries and let the group settle, and show only the leader's commit index."""
        with redirect_stdout(None):
            self.propose(node, *entries)
            self._spread_commit(node)
        print(self._replica(node).commit)

    def read(self, node):
        """Start a linearizable read on a leader."""
        self._replica(node).group.request_read_index(object())
        self.tick(node, 0)

    def transfer(self, node, target):
        group = self._replica(node).group
        self._step(index_of(node), lambda output, _: group.transfer_leadership(index_of(target), self._now, output))

    def trim(self, node):
        """Discard the entries that a node has applied."""
        self._replica(node).group.log.abandon_lagging_members()

    def deliver(self, rounds=1):
        """Deliver the messages in flight. Each further round delivers the responses to the round before."""
        for _ in range(int(rounds)):
            self._deliver(shows_messages=True)

    def settle(self):
        """Deliver messages until none is left, without showing them."""
        while self._in_flight:
            self._deliver(shows_messages=False)

    def logs(self):
        """Show each log. An entry appears as index/term:word, and ``|`` marks the commit index if entries follow."""
        for replica in self._replicas:
            print(f"{replica.name}: {replica.log}")

    def data(self):
        for replica in self._replicas:
            print(f"{replica.name}: {replica.data}")

    def _replica(self, node):
        return self._replicas[index_of(node)]

    def _spread_commit(self, leader):
        self.settle()
        self.tick(leader, HEARTBEAT_SECONDS)
        self.settle()

    def _deliver(self, *, shows_messages):
        messages, self._in_flight = self._in_flight, []
        for sender, receiver, message in messages:
            receive = partial(self._replicas[receiver].receive, sender, message, self._now)
            self._step(receiver, receive, shows_messages=shows_messages)

    def _step(self, sender, act, *, shows_messages=True):
        for receiver, message in self._replicas[sender].step(act, self._now):
            is_lost = bool(self._isolated & {sender, receiver})
            if shows_messages:
                print(f"{name_of(sender)} {'-x' if is_lost else '->'} {name_of(receiver)} {describe(message)}")
            if not is_lost:
                self._in_flight.append((sender, receiver, message))


class Replica:
    """A ``Group`` with its storage and its snapshots, which are connected as in the CP mode."""

    def __init__(self, index, size, *, is_voter, disk=None):
        self.name, self.avoided, self.is_stalled = name_of(index), set(), False
        self.disk = disk or MemoryDisk()
        self._engine = engine_plugin("memory")(self.disk, EngineSettings(), worker=NO_WORKER, clock=float)
        if is_voter:
            GroupLog(self._engine.raft_log, GROUP, 1).promote()
        self.group = Group(
            GROUP, index, range(size), self._engine.raft_log, 0.0, random=Random(index), timing=Timing(),
            connected=lambda: (1 << size) - 1, rank=lambda other: int(other in self.avoided),
        )  # fmt: skip
        members = [Member(name=name_of(each), client="", peer="", gossip="") for each in range(size)]
        topology = Topology.first(members=members, partitions=1, replicas=size)
        store = group_store(self._engine, [KEYSPACE], topology)
        self._snapshots = new_snapshots(self._engine, {GROUP: self.group}, store, topology)
        # The messages that wait until the state that they report is durable.
        self._held = []

    @property
    def role(self):
        learner = " (learner)" if self.group.log.learner_generation else ""
        return f"{self.name} is {self.group.role.value}{learner} in term {self.group.log.term}"

    @property
    def commit(self):
        return f"{self.name} has committed index {self.group.commit_index}"

    @property
    def log(self):
        log = self.group.log
        words = [f"(trimmed up to {log.first_index - 1})"] if log.first_index > 1 else []
        for index, entry in enumerate(log.entries(log.first_index, log.last_index), log.first_index):
            words += ["|"] if index == self.group.commit_index + 1 else []
            words.append(describe_entry(index, log.term_at(index), entry))
        return " ".join(words) or "(empty)"

    @property
    def data(self):
        pairs = self._engine.scan(KEY_PREFIX, KEY_PREFIX + AFTER_ALL)
        return " ".join(key.removeprefix(KEY_PREFIX).decode() for key, _ in pairs) or "(empty)"

    def tick(self, now, output, effects):
        self.group.tick(now, output)

    def receive(self, sender, message, now, output, effects):
        if not isinstance(message, bytes):
            self.group.step(sender, message, now, output)
        elif message[0] == frames.SNAPSHOT:
            self._snapshots.handle_part(sender, GROUP, message[HEAD_BYTES:], now, output, effects)
        else:
            self._snapshots.handle_ack(sender, GROUP, message[HEAD_BYTES:], now, effects)

    def step(self, act, now):
        """Call ``act``, do what a node does next, print the changes, and return the messages that may be sent."""
        role, commit, output, effects = self.role, self.commit, Output(), Effects()
        act(output, effects)
        self._snapshots.send(output.needs_snapshot, now, effects)
        if not self.is_stalled:
            tick = Tick(now, 0)
            tick.persisted = self._engine.commit()
            self.group.persisted(tick.persisted, now, output)
            self._snapshots.handle_commit(tick, effects)
        self._apply_entries()
        self.group.release_reads(output)
        self.group.check_invariants()
        changes = [self.role] if self.role != role else []
        changes += [self.commit] if self.commit != commit and self.group.leader_state else []
        changes += [f"{self.name} serves the read: {self.data}" for _ in output.ready_reads]
        changes += [f"{self.name} cannot serve the read" for _ in output.dropped_reads]
        for change in changes:
            print(change)
        messages, durable_lsn = [*self._held, *output.messages], self._engine.durable_lsn
        self._held = [each for each in messages if each[-1] > durable_lsn]
        sent = [(peer, message) for _, peer, message, after_lsn in messages if after_lsn <= durable_lsn]
        return sent + [(peer, frame) for peer, peer_frames in effects.peer_frames.items() for frame in peer_frames]

    def _apply_entries(self):
        for index in range(self.group.log.applied_index + 1, self.group.applicable_index + 1):
            keys = [KEY_PREFIX + entry for entry in self.group.log.entries(index, index) if entry]
            self._engine.raft_log.apply(GROUP, index, keys, [index.to_bytes(8, "little")] * len(keys))


def describe_entry(index, term, entry):
    return f"{index}/{term}:{entry.decode() or 'noop'}"


def describe(message):
    """Describe a Raft message, or a frame of a snapshot."""
    match message:
        case bytes() if message[0] == frames.SNAPSHOT:
            position, last_term, _, _ = read_part(message[HEAD_BYTES:])
            return f"Snapshot term={position.term} last={position.last_index}/{last_term} part={position.part}"
        case bytes():
            return "SnapshotResponse"
        case RequestVote(term, last_index, last_term, is_pre_vote, is_transfer):
            details = [f"last={last_index}/{last_term}", is_pre_vote and "pre-vote", is_transfer and "transfer"]
        case VoteResponse(term, is_granted, is_pre_vote):
            details = ["granted" if is_granted else "denied", is_pre_vote and "pre-vote"]
        case AppendEntries(term, previous_index, previous_term, terms, entries):
            new = map(describe_entry, count(previous_index + 1), terms, entries)
            details = [f"after={previous_index}/{previous_term}", f"[{' '.join(new)}]"]
        case AppendResponse(term, index, True):
            details = [f"accepted={index}"]
        case AppendResponse(term, index, False, hint_index, hint_term):
            details = [f"refused={index}", f"hint={hint_index}/{hint_term}"]
        case Heartbeat(term, number, commit, _, promoted_learner_id):
            details = [f"round={number}", f"commit={commit}", promoted_learner_id and "promotion"]
        case HeartbeatResponse(term, number):
            details = [f"round={number}"]
        case TimeoutNow(term):
            details = []
    details.append(getattr(message, "learner_generation", 0) and "learner")
    return " ".join([type(message).__name__, f"term={term}", *filter(None, details)])
