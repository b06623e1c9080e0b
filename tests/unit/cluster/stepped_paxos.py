"""One Paxos node that a test drives message by message."""

import json
from dataclasses import replace
from math import inf
from random import Random

from kvbus.cluster.paxos import ACCEPT, ACCEPTED, DOCUMENT, PREPARE, PROMISE, Change, Paxos, PaxosState
from kvbus.core.topology import Topology
from kvbus.core.topology.changes import set_weight
from kvbus.core.topology.document import decode_document
from tests.unit.core.members import member


def first_document(size=3):
    return Topology.first(members=[member(f"n{i + 1}") for i in range(size)], partitions=1, replicas=3).state


def second_document(size=3):
    """Return a document that has registered the voter ids, so that a majority decides the next one."""
    first = first_document(size)
    return replace(first, epoch=2, entries=tuple(replace(each, voter=f"v{i}") for i, each in enumerate(first.entries)))


def weigh(weight):
    """Return a change that sets the weight of n1. The weight distinguishes the documents of one epoch."""
    return lambda document: set_weight(document, "n1", weight)


def weight_in(document):
    return document.entries[0].member.weight


class Node:
    """A node with a disk. Each step returns the frames that the node sends, as pairs of receiver and frame.

    Attributes:
        outcomes: The results of the node's changes.
        votes: The ballots that the node has ever accepted on its current disk, with their documents.
        diverged: The diverged voters that have refused this start, with the epochs of their last votes.
    """

    def __init__(self, index, document, *, has_met_founders=False):
        self.index, self.has_met_founders, self.now = index, has_met_founders, 0.0
        self.disk, self.is_disk_full = PaxosState(document=document, voter=f"v{index}"), False
        self.outcomes, self.votes = [], {}
        self.restart()

    def restart(self):
        self.diverged = {}
        self.paxos = Paxos(
            self.index,
            self.disk,
            self._save,
            Random(self.index),
            lambda: self.has_met_founders,
            str,
            self.diverged.copy,
        )

    def restart_empty(self):
        """Lose all votes, and continue with the same document under a new voter id."""
        self.disk, self.has_met_founders = PaxosState(document=self.disk.document, voter=f"{self.disk.voter}+"), False
        self.votes = {}
        self.restart()

    def request(self, apply, deadline=inf):
        self.paxos.changes.append(Change(apply, self.outcomes.append, deadline))

    def wait(self, seconds=0.0):
        self.now += seconds
        sent = []
        self.paxos.poll(self.now, lambda *each: sent.append(each))
        return sent

    def receive(self, sender, frame):
        sent = []
        self.paxos.receive(sender, frame, self.now, lambda *each: sent.append(each))
        return sent

    def _save(self, state):
        if self.is_disk_full:
            return False
        self.disk = state
        if state.value is not None:
            self.votes[state.accepted] = state.value
        return True


def fields_of(frame):
    return json.loads(frame[1:])


def describe(frame):
    """Describe a frame. A ballot appears as counter.proposer, and a document as the weight of n1."""
    fields = fields_of(frame)
    if frame[0] == DOCUMENT:
        return f"Document epoch={fields['epoch']} {describe_document(decode_document(frame[1:]))}"
    kind = {PREPARE: "Prepare", PROMISE: "Promise", ACCEPT: "Accept", ACCEPTED: "Accepted"}[frame[0]]
    words = [kind, f"epoch={fields['epoch']}", f"ballot={describe_ballot(fields['ballot'])}"]
    if not fields.get("given", True):
        return " ".join([*words, "refused", f"promised={describe_ballot(fields['promised'])}"])
    if "accepted" in fields:
        words.append(f"accepted={describe_ballot(fields['accepted'])}")
    if "document" in fields:
        words.append(describe_document(decode_document(json.dumps(fields["document"]).encode())))
    return " ".join(words)


def describe_ballot(ballot):
    return f"{ballot[0]}.n{ballot[1] + 1}"


def describe_document(document):
    return f"weight={weight_in(document):g}"
