"""A model checker for the real ``Paxos`` class: it visits every state that three voters can reach within a bound.

The first two voters propose different changes for one epoch. A sent message stays in the network for ever, and may be
delivered at any time, any number of times or never. That covers loss, duplication and reordering. A proposer's timer
may fire at any time, and any node may restart from its disk. A proposer requests another change after a restart.

Two further faults take a voter's memory away. A node may restart with an empty disk, which ends its connections and the
messages on them. A node may also diverge, after which it only reports the epoch of its last vote to the proposers.

A document is *chosen* when a majority has accepted it under one ballot and their first voter ids, or when a node has
learned it. In every state, at most one document is chosen, and a majority has accepted it under one ballot and any ids.
Announcements of the chosen document are left out, because a node that learns it only stops taking part, as if its
messages were lost.
"""

from collections import Counter, defaultdict, deque
from dataclasses import fields
from functools import cache
from typing import NamedTuple

from kvbus.cluster.paxos import PaxosState
from kvbus.core.topology.document import Document
from tests.unit.cluster.stepped_paxos import Node, describe, weigh, weight_in

_VOTERS, _PROPOSERS = range(3), range(2)
_ROUND, _RESTART, _LOSS, _DIVERGENCE = "starts a round", "restarts", "restarts with an empty disk", "diverges"
_LONGER_THAN_ANY_TIMER_SECONDS = 100.0
_MAX_EVENTS = 40
"""A node that reaches new states for longer than this probably has infinitely many."""
_TIMER_FIELDS = ("_retry_at", "_preemptions", "_round_seconds", "_rng")
"""These fields decide only when a round starts, and the explorer tries every moment."""


class Message(NamedTuple):
    """A Paxos frame, or the epoch that a diverged sender reports."""

    sender: int
    receiver: int
    frame: bytes | int


class NodeState(NamedTuple):
    """A state of one node. ``events`` recreate it, and the other fields are what the invariant needs."""

    index: int
    events: tuple
    votes: frozenset
    votes_under_first_id: frozenset
    learned_weight: float | None


class State(NamedTuple):
    """A state of the cluster, and what is left of the bound.

    ``nodes`` holds positions in the explorer's list of node states. ``sent`` has a bit for each message in the network.
    """

    nodes: tuple[int, ...]
    sent: int
    rounds: int
    restarts: int
    emptied: tuple[int, ...]
    diverging: tuple[int, ...]

    def covers(self, other):
        """Return whether every run from ``other``, which has the same nodes, is also possible from this state."""
        # The nodes determine which faults are left.
        return not other.sent & ~self.sent and self.rounds >= other.rounds and self.restarts >= other.restarts


class Explorer:
    """Explores the choice of the document that follows ``document``."""

    def __init__(self, document):
        self._document = document
        self._node_states, self._positions = [], {}
        self._bits, self._bits_by_receiver, self._bits_by_sender = {}, [0 for _ in _VOTERS], [0 for _ in _VOTERS]
        # Many states of the cluster share a state of a node, so the real class runs only once for each step of a node.
        self._step, self._deliveries = cache(self._step), cache(self._deliveries)
        self.chosen_weights = set()

    def explore(self, *, rounds, restarts, emptied=(), diverging=()):
        """Check all runs within the bound, and return the number of states visited.

        A run has at most so many ``rounds`` and ``restarts`` in total. One of the nodes in ``emptied`` may lose its
        disk, and one of those in ``diverging`` may diverge.
        """
        first = State(tuple(self._replay(index, ())[0] for index in _VOTERS), 0, rounds, restarts, emptied, diverging)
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
        chosen = _accepted_by_majority(node.votes_under_first_id for node in nodes)
        chosen |= {node.learned_weight for node in nodes} - {None}
        self.chosen_weights |= chosen
        return len(chosen) <= 1 and chosen <= _accepted_by_majority(node.votes for node in nodes)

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
            is_possible = {
                _ROUND: state.rounds and index in _PROPOSERS,
                _RESTART: state.restarts,
                _LOSS: index in state.emptied,
                _DIVERGENCE: index in state.diverging,
            }
            steps += [(index, event, *self._step(before, event)) for event in is_possible if is_possible[event]]
        return [
            (index, event, self._after(state, index, event, node, sent))
            for index, event, node, sent in steps
            if node != state.nodes[index]
        ]

    def _after(self, state, index, event, node, sent):
        dropped = self._bits_by_receiver[index] | self._bits_by_sender[index] if event is _LOSS else 0
        return State(
            (*state.nodes[:index], node, *state.nodes[index + 1 :]),
            state.sent & ~dropped | sent,
            state.rounds - (event is _ROUND),
            state.restarts - (event is _RESTART),
            () if event is _LOSS else state.emptied,
            () if event is _DIVERGENCE else state.diverging,
        )

    def _deliveries(self, position, inbox):
        """Return the distinct results of delivering one message of ``inbox``, each with a message that gives it."""
        messages = [message for message, bit in self._bits.items() if inbox & bit]
        return {self._step(position, message): message for message in messages}

    def _step(self, position, event):
        """Return the position of a node's state after ``event``, and the messages that the node sends."""
        before = self._node_states[position]
        if _DIVERGENCE in before.events:
            return position, 0
        if before.learned_weight is not None and event is not _DIVERGENCE:
            # The node has gone on to the next epoch.
            return position, 0
        return self._replay(before.index, (*before.events, event))

    def _replay(self, index, events):
        node, sent, starts = Node(index, self._document, has_met_founders=True), [], 1
        lost_votes = frozenset()
        for event in events:
            if event is _RESTART:
                node.restart()
                sent, starts = [], starts + 1
            elif event is _LOSS:
                lost_votes = _votes_of(node)
                node.restart_empty()
                sent, starts = [], starts + 1
            elif event is _DIVERGENCE:
                node.restart()
                sent = [(each, node.paxos.last_vote_epoch()) for each in _PROPOSERS if each != index]
            elif event is _ROUND:
                if not node.paxos.changes:
                    node.request(weigh(float(2 * starts + index)))
                sent = node.wait(_LONGER_THAN_ANY_TIMER_SECONDS)
            elif isinstance(event.frame, int):
                node.diverged[event.sender], sent = event.frame, []
            else:
                sent = node.receive(event.sender, event.frame)
        votes = (lost_votes | _votes_of(node), lost_votes if _LOSS in events else _votes_of(node))
        document = node.paxos.state.document
        learned_weight = None if document is self._document else weight_in(document)
        memory = {name: each for name, each in vars(node.paxos).items() if name not in _TIMER_FIELDS}
        faults = tuple(event for event in events if event in (_LOSS, _DIVERGENCE))
        is_finished = learned_weight or _DIVERGENCE in events
        state = learned_weight if is_finished else _frozen([node.disk, node.diverged, memory])
        key = (index, index in _PROPOSERS and starts, faults, votes, state)
        if key not in self._positions:
            assert len(events) <= _MAX_EVENTS, f"repeated messages keep changing the state of n{index + 1}"
            self._positions[key] = len(self._node_states)
            self._node_states.append(NodeState(index, events, *votes, learned_weight))
        return self._positions[key], sum({self._bit_of(Message(index, *each)) for each in sent})

    def _bit_of(self, message):
        bit = self._bits.setdefault(message, 1 << len(self._bits))
        self._bits_by_receiver[message.receiver] |= bit
        self._bits_by_sender[message.sender] |= bit
        return bit


def _votes_of(node):
    return frozenset((ballot, weight_in(document)) for ballot, document in node.votes.items())


def _accepted_by_majority(votes_by_node):
    counts = Counter(vote for votes in votes_by_node for vote in votes)
    return {weight for (_, weight), count in counts.items() if 2 * count > len(_VOTERS)}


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
            frame = f"Diverged last_vote_epoch={event.frame}" if isinstance(event.frame, int) else describe(event.frame)
            event = f"receives from n{event.sender + 1}: {frame}"
        steps.append(f"n{index + 1} {event}")
    return "\n".join(reversed(steps))
