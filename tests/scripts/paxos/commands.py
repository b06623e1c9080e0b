"""The commands of the Paxos scripts, which drive three voters message by message.

Each change sets the weight of one member, so the output shows a document as that weight. A ballot appears as
``counter.proposer``. A node's messages to itself are not shown, and a message with the arrow ``-x`` is lost.
"""

from kvbus.cluster.paxos import DOCUMENT
from kvbus.core.topology.document import decode_document
from tests.scripts.runner import index_of, name_of
from tests.unit.cluster.stepped_paxos import (
    Node,
    describe,
    describe_ballot,
    describe_document,
    second_document,
    weigh,
)

LONGER_THAN_A_ROUND_SECONDS = 10.0


class Commands:
    def __init__(self):
        self._nodes = [Node(index, second_document()) for index in range(3)]
        self._in_flight, self._isolated = [], set()

    def isolate(self, node):
        """Drop all messages from and to a node, including those in flight."""
        self._isolated = {index_of(node)}
        self._in_flight = [each for each in self._in_flight if self._isolated.isdisjoint(each[:2])]

    def propose(self, node, weight):
        self._nodes[index_of(node)].request(weigh(float(weight)))
        self.retry(node)

    def retry(self, node):
        """Let a node start its next round."""
        self._step(index_of(node), lambda each: each.wait(LONGER_THAN_A_ROUND_SECONDS))

    def deliver(self, rounds=1):
        """Deliver the messages in flight. Each further round delivers the responses to the round before."""
        for _ in range(int(rounds)):
            messages, self._in_flight = self._in_flight, []
            for sender, receiver, frame in messages:
                self._step(receiver, lambda node, sender=sender, frame=frame: receive(node, sender, frame))

    def voters(self):
        """Show what each voter has on its disk."""
        for node in self._nodes:
            state, words = node.disk, [f"{name_of(node.index)}: epoch={node.disk.document.epoch}"]
            words.append(describe_document(state.document))
            if state.promised[0]:
                words.append(f"| promised={describe_ballot(state.promised)}")
            if state.value is not None:
                words.append(f"accepted={describe_ballot(state.accepted)} {describe_document(state.value)}")
            print(*words)

    def _step(self, sender, act):
        node = self._nodes[sender]
        before = node.disk.document
        sent = act(node)
        if (document := node.disk.document) is not before:
            print(f"{name_of(sender)} learns epoch={document.epoch} {describe_document(document)}")
        for receiver, frame in sent:
            is_lost = bool(self._isolated & {sender, receiver})
            print(name_of(sender), "-x" if is_lost else "->", name_of(receiver), describe(frame))
            if not is_lost:
                self._in_flight.append((sender, receiver, frame))


def receive(node, sender, frame):
    if frame[0] != DOCUMENT:
        return node.receive(sender, frame)
    node.paxos.learn(decode_document(frame[1:]))
    return []
