"""A model checker for the real ``Paxos`` class: it visits every state that three voters can reach within a bound.

The first two voters propose different changes for one epoch. A sent message stays in the network for ever, and may be
delivered at any time, any number of times or never. That covers loss, duplication and reordering. A proposer's timer
may fire at any time, and any node may restart from its disk. A proposer requests another change after a restart.

A document is *chosen* when a majority has accepted it under one ballot. In every state, at most one document is
chosen, and no node has learned any other document. Announcements of the chosen document are left out, because a node
that learns it only stops taking part, as if its messages were lost.
"""

from collections import Counter, defaultdict, deque
from dataclasses import fields
from functools import cache
from typing import NamedTuple

from kvbus.cluster.paxos import PaxosState
from kvbus.core.topology.document import Document
from tests.unit.cluster.stepped_paxos import Node, describe, weigh, weight_in

_VOTERS, _PROPOSERS = range(3), range(2)
_ROUND, _RESTART = "starts a round", "restarts"
_LONGER_THAN_ANY_TIMER_SECONDS = 100.0
_MAX_EVENTS = 40
"""A node that reaches new states for longer than this probably has infinitely many."""
_TIMER_FIELDS = ("_retry_at", "_preemptions", "_round_seconds", "_rng")
"""These fields decide only when a round starts, and the explorer tries every moment."""


class Message(NamedTuple):
    sender: int
    receiver: int
    frame: bytes


class NodeState(NamedTuple):
    """A state of one node. ``events`` recreate it, and the other fields are what the invariant needs."""

    index: int
    events: tuple
    votes: frozenset
    learned_weight: float | None


class State(NamedTuple):
    """A state of the cluster, and what is left of the bound.

    ``nodes`` holds positions in the explorer's list of node states. ``sent`` has a bit for each message in the network.
    """

    nodes: tuple[int, ...]
    sent: int
    rounds: int
    restarts: int

    def covers(self, other):
        """Return whether every run from ``other``, which has the same nodes, is also possible from this state."""
        return not other.sent & ~self.sent and self.rounds >= other.rounds and self.restarts >= other.restarts


class Explorer:
    """Explores the choice of the document that follows ``document``."""

    def __init__(self, document):
        self._document = document
        self._node_states, self._positions = [], {}
        self._bits, self._bits_by_receiver = {}, [0 for _ in _VOTERS]
        # Many states of the cluster share a state of a node, so the real class runs only once for each step of a node.
        self._step, self._deliveries = cache(self._step), cache(self._deliveries)
        self.chosen_weights = set()

    def explore(self, *, rounds, restarts):
        """Check all runs with at most so many rounds and restarts in total, and return the number of states visited."""
        first = State(tuple(self._replay(index, ())[0] for index in _VOTERS), 0, rounds, restarts)
        origins, visited, stack = {first: None}, defaultdict(list), [first]
        while stack:
            state = stack.pop()
            for index, event, successor in self._successors(state):
                similar = visited[successor.nodes]
                if successor in origins or any(each.covers(successor) for each in similar):
                    continue
                origins[successor] = state, index, event
                assert similar or self._is_safe(successor), f"Paxos is unsafe after:\n{_steps_to(successor, origins)}"
                similar[:] = [successor, *(each for each in similar if not successor.covers(each))]
                stack.append(successor)
        return len(origins)

    def _is_safe(self, state):
        nodes = [self._node_states[each] for each in state.nodes]
        votes = Counter(vote for node in nodes for vote in node.votes)
        chosen = {weight for (_, weight), count in votes.items() if 2 * count > len(nodes)}
        self.chosen_weights |= chosen
        return len(chosen) <= 1 and all(node.learned_weight in (None, *chosen) for node in nodes)

    def _successors(self, state):
        """Return the possible steps as a node's index, its event and the resulting state."""
        steps = []
        for index, before in enumerate(state.nodes):
            for (after, sent), message in self._deliveries(before, state.sent & self._bits_by_receiver[index]).items():
                if after != before:
                    steps.append((index, message, after, sent))
                elif sent & ~state.sent:
                    # A response that changes no node only adds possibilities, so this step covers all others.
                    return [(index, message, state._replace(sent=state.sent | sent))]
            if state.rounds and index in _PROPOSERS:
                steps.append((index, _ROUND, *self._step(before, _ROUND)))
            if state.restarts:
                steps.append((index, _RESTART, *self._step(before, _RESTART)))
        return [(index, event, _after(state, index, event, node, sent)) for index, event, node, sent in steps]

    def _deliveries(self, position, inbox):
        """Return the distinct results of delivering one message of ``inbox``, each with a message that gives it."""
        messages = [message for message, bit in self._bits.items() if inbox & bit]
        return {self._step(position, message): message for message in messages}

    def _step(self, position, event):
        """Return the position of a node's state after ``event``, and the messages that the node sends."""
        before = self._node_states[position]
        if before.learned_weight is not None:
            # The node has gone on to the next epoch.
            return position, 0
        return self._replay(before.index, (*before.events, event))

    def _replay(self, index, events):
        node, sent, starts = Node(index, self._document, has_met_founders=True), [], 1
        for event in events:
            if event is _RESTART:
                node.restart()
                sent, starts = [], starts + 1
            elif event is _ROUND:
                if not node.paxos.changes:
                    node.request(weigh(float(2 * starts + index)))
                sent = node.wait(_LONGER_THAN_ANY_TIMER_SECONDS)
            else:
                sent = node.receive(event.sender, event.frame)
        votes = frozenset((ballot, weight_in(document)) for ballot, document in node.votes.items())
        document = node.paxos.state.document
        learned_weight = None if document is self._document else weight_in(document)
        memory = {name: each for name, each in vars(node.paxos).items() if name not in _TIMER_FIELDS}
        key = (index, index in _PROPOSERS and starts, votes, learned_weight or _frozen([node.disk, memory]))
        if key not in self._positions:
            assert len(events) <= _MAX_EVENTS, f"repeated messages keep changing the state of n{index + 1}"
            self._positions[key] = len(self._node_states)
            self._node_states.append(NodeState(index, events, votes, learned_weight))
        return self._positions[key], sum({self._bit_of(Message(index, *each)) for each in sent})

    def _bit_of(self, message):
        bit = self._bits.setdefault(message, 1 << len(self._bits))
        self._bits_by_receiver[message.receiver] |= bit
        return bit


def _after(state, index, event, node, sent):
    nodes = (*state.nodes[:index], node, *state.nodes[index + 1 :])
    return State(nodes, state.sent | sent, state.rounds - (event is _ROUND), state.restarts - (event is _RESTART))


def _frozen(value):
    """Return a hashable form of a node's fields, without its callbacks."""
    match value:
        case Document():
            return value.encode()
        case PaxosState():
            return _frozen([getattr(value, each.name) for each in fields(value)])
        case dict():
            return frozenset((key, _frozen(each)) for key, each in value.items())
        case set():
            return frozenset(value)
        case list() | tuple() | deque():
            return tuple(map(_frozen, value))
    return None if callable(value) else value


def _steps_to(state, origins):
    steps = []
    while origins[state]:
        state, index, event = origins[state]
        if isinstance(event, Message):
            event = f"receives from n{event.sender + 1}: {describe(event.frame)}"
        steps.append(f"n{index + 1} {event}")
    return "\n".join(reversed(steps))
