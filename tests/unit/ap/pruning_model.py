"""A seeded model of clock pruning: one key on three owners and a fallback, with the product's own version algebra.

The model loses, duplicates and delays frames. It crashes nodes between the send and the fsync, empties and restores
directories, and replays frames and client contexts of any age. The oracle knows no dots. It identifies a write by its
timestamp, and remembers the set of writes that each write has seen.

Pruning has two limits, which the oracle permits only in runs that restore directories and replay frames:

- A write is an *orphan* once no member and no frame in flight has it. It need not return from a backup.
- A delete of a counter that saw only a part of the pruned increments need not remove them.
"""

from collections import Counter
from dataclasses import dataclass, field
from math import inf
from random import Random

from kvbus_modes.ap.versions import typed
from kvbus_modes.ap.versions.incoming import accept
from kvbus_modes.ap.versions.pruning import find_retired
from kvbus_modes.ap.versions.record import SIBLING, spans
from kvbus_modes.ap.versions.removals import note_removed, note_stored
from kvbus_modes.ap.versions.siblings import EpochLease, coordinate

OWNERS, FALLBACK, NODES = (0, 1, 2), 3, (0, 1, 2, 3)
NOW_MS = 1000
DELIVERY = "delivery"
"""The step between the rounds, in which the frames in flight arrive or are lost."""


class Broken(Exception):
    pass


@dataclass(eq=False)
class Write:
    number: int
    actor: tuple
    is_delete: bool
    saw: frozenset
    is_orphan: bool = False


@dataclass
class Agreement:
    summary: bytes
    steps: list
    first_write: int
    increments: frozenset
    watermarks: dict = field(repr=False)


class Model:
    """The rule of the product. A subclass overrides one of the first methods to try a simpler rule."""

    def steps(self):
        return [*self.random.sample(NODES, 4), DELIVERY, *self.random.sample(NODES, 4)]

    def retired(self, record):
        return record and find_retired(record, is_typed=self.is_counter)

    def pruned(self, node, retired):
        return retired.pruned()

    def __init__(self, seed, is_counter, counts):
        self.random, self.is_counter, self.counts = Random(seed), is_counter, counts
        self.revives_old_data = seed % 2 == 1
        self.writers = self.random.choice([(0,), (0, 3), (0, 1, 3), (0, 0, 0, 1, 2, 3)])
        self.records, self.leases, self.starts = [None] * 4, [None] * 4, 0
        self.writes, self.frames, self.decisions = [], [], []
        self.archive, self.contexts = [], [(b"", frozenset())]
        self.agreement, self.agreed = None, []
        for node in NODES:
            self.restart(node)

    # The oracle

    def versions(self, record):
        return [self.writes[SIBLING.unpack_from(record, span.begin)[3]] for span in spans(record)] if record else []

    def history(self, record):
        return frozenset().union(*({write} | write.saw for write in self.versions(record)))

    def store(self, node, record, inputs):
        """Store a record that was made from the versions ``inputs``, and check it."""
        self.records[node] = record
        history, inputs = self.history(record), [write for write in inputs if not write.is_orphan]
        if not history.issuperset(inputs):
            raise Broken("a write is lost")
        if any(version in write.saw for version in self.versions(record) for write in inputs):
            raise Broken("a replaced write is back")
        if self.is_counter:
            self.check_count(typed.fold(record, NOW_MS).number, history)

    def check_count(self, number, history):
        """Each increment is a power of 8, so the digits of the sum show how often each one counts."""
        deletes = [write for write in history if write.is_delete]
        if not 0 <= number < 8 ** len(self.writes):
            raise Broken("the count is wrong")
        for write in self.writes:
            number, times = divmod(number, 8)
            removers = [delete for delete in deletes if write in delete.saw]
            if times > (write in history and not write.is_delete):
                raise Broken("the count is wrong")
            if times and not all(self.is_excused(delete, write) for delete in removers):
                raise Broken("a deleted increment is back")
            if not times and write in history and not (write.is_delete or write.is_orphan or removers):
                raise Broken("an increment is lost")

    def is_excused(self, delete, increment):
        """Return whether ``delete`` may leave ``increment``, by one of the two limits."""
        for each in self.agreed if self.revives_old_data else []:
            if increment in each.increments and delete.number >= each.first_write:
                server = increment.actor[0]
                watermark = {server: each.watermarks[server]}
                if self.increments(delete.saw, watermark) != self.increments(each.increments, watermark):
                    return True
        return delete.is_orphan

    def increments(self, writes, watermarks):
        return frozenset(w for w in writes if not w.is_delete and w.actor[1] <= watermarks.get(w.actor[0], -1))

    def note_orphans(self):
        held = frozenset().union(*map(self.history, [*self.records, *(record for _, record in self.frames)]))
        for write in self.writes:
            write.is_orphan = write.is_orphan or write not in held

    # The cluster

    def restart(self, node):
        """Begin a new lease. The lost link cancels the rounds in progress."""
        self.starts += 1
        self.leases[node] = EpochLease(node, self.starts << 38, (self.starts + 1 << 38) - 1)
        self.agreement = None

    def write(self, node=None):
        random = self.random
        node = random.choice(self.writers) if node is None else node
        if random.random() < 0.5 and self.agreement is None:
            self.restart(node)
        before, lease, number = self.records[node], self.leases[node], len(self.writes)
        is_delete, saw = random.random() < 0.2, self.history(before)
        if self.is_counter:
            state = typed.fold(before, NOW_MS)
            state.expiry_ms = inf
            if is_delete:
                state.clear()
            record = typed.write(before, state, {}, None if is_delete else 8**number, lease, number, NOW_MS)
        else:
            context = None
            if random.random() < 0.25:
                context, saw = random.choice(self.contexts[-random.choice([1, 3, 1000]) :])
                saw = saw.union(*({dead} | dead.saw for dead in self.versions(before) if dead.is_delete))
            record, reply = coordinate(before, context, None if is_delete else b"v", None, number, lease, 1000)
        (actor,) = [span.dot[0] for span in spans(record) if SIBLING.unpack_from(record, span.begin)[3] == number]
        write = Write(number, actor, is_delete, saw)
        self.writes.append(write)
        if not self.is_counter:
            self.contexts.append((reply, saw | {write}))
        self.store(node, record, [write, *self.versions(before)])
        self.archive.append(record)
        self.frames += [(other, record) for other in NODES if other != node and random.random() < 0.5]
        if random.random() < 0.15:
            self.records[node] = before
            self.restart(node)
            self.note_orphans()

    def receive(self, node, record):
        if record not in (None, self.records[node]):
            present = self.records[node]
            merged = accept(record, present)
            note_stored(self.leases[node], [merged], [present])
            self.store(node, merged, self.versions(record) + self.versions(present))

    def deliver(self):
        if self.frames:
            frame = self.frames.pop(self.random.randrange(len(self.frames)))
            fate = self.random.random()
            if fate < 0.2:
                self.note_orphans()
                return
            self.receive(*frame)
            if fate > 0.9:
                self.frames.append(frame)

    def reconcile(self):
        a, b = self.random.sample(OWNERS, 2)
        self.receive(a, self.records[b])
        self.receive(b, self.records[a])

    def converge(self):
        self.hand_off()
        for a, b in [(0, 1), (0, 2), (1, 0), (2, 0)]:
            self.receive(a, self.records[b])

    def hand_off(self):
        if record := self.records[FALLBACK]:
            for owner in OWNERS:
                self.receive(owner, record)
            note_removed(self.leases[FALLBACK], [record])
            self.records[FALLBACK] = None

    def lose_directory(self):
        node = self.random.choice(NODES)
        self.records[node] = self.random.choice([None, *self.archive]) if self.revives_old_data else None
        self.restart(node)
        self.note_orphans()
        if self.random.random() < 0.7:
            self.write(node)

    def replay(self):
        if self.revives_old_data and self.archive:
            self.receive(self.random.choice(NODES), self.random.choice(self.archive))

    def agree(self):
        """Take the next steps of the two rounds. The decision may reach a member late or never."""
        if self.agreement is None and self.random.random() < 0.25:
            # A calm period resolves the siblings. Frames can still be in flight.
            self.converge()
            self.write(0)
            self.converge()
        if self.agreement is None and (retired := self.retired(self.records[0])):
            increments = self.increments(self.history(self.records[0]), retired.watermarks)
            self.agreement = Agreement(retired.summary, self.steps(), len(self.writes), increments, retired.watermarks)
        for _ in range(self.random.randint(1, 9)):
            if (agreement := self.agreement) is None:
                return
            if not agreement.steps:
                self.agreed.append(agreement)
                self.decisions += [(node, agreement.summary) for node in NODES if self.random.random() < 0.8]
                self.agreement = None
                for _ in range(self.random.randrange(6)):
                    self.prune()
            elif (step := agreement.steps.pop(0)) == DELIVERY:
                while self.frames:
                    self.deliver()
            elif self.records[step] and not self.matching(step, agreement.summary):
                self.agreement = None

    def matching(self, node, summary):
        retired = self.retired(self.records[node])
        return retired if retired and retired.summary == summary else None

    def prune(self):
        if self.decisions:
            node, summary = self.decisions.pop(self.random.randrange(len(self.decisions)))
            if retired := self.matching(node, summary):
                self.counts["prunings"] += 1
                self.store(node, self.pruned(node, retired), self.versions(self.records[node]))
                self.archive.append(self.records[node])
                # The writes that race with a decision, or that start from old data, are the critical ones.
                self.random.choice([self.write, self.lose_directory, self.deliver, self.deliver])()

    def run(self):
        weights = {
            self.write: 25, self.deliver: 10, self.reconcile: 10, self.hand_off: 6, self.agree: 35, self.prune: 5,
            self.lose_directory: 3, self.replay: 5,
        }  # fmt: skip
        for step in self.random.choices(list(weights), list(weights.values()), k=80):
            step()
        self.converge()
        self.converge()
        if len({self.records[node] for node in OWNERS}) > 1:
            raise Broken("the owners differ")
        self.counts["writes"] += len(self.writes)


def campaign(model, seeds, *, is_counter):
    """Run ``model`` with each seed. Return the first failure, or an empty string, and the counts of events."""
    counts = Counter()
    for seed in seeds:
        try:
            model(seed, is_counter, counts).run()
        except Broken as broken:
            return f"seed {seed}: {broken}", counts
    return "", counts
