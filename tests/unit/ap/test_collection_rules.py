"""The rules that keep tombstone collection from bringing a deleted value back, or from removing a live one."""

from functools import partial

import pytest

from kvbus.core.keyspace import AFTER_ALL, ENGINE_HEAD_BYTES
from kvbus.core.tick import Effects
from kvbus.errors import CorruptionError
from kvbus.wire.peer_frames import HEAD_BYTES, pack_head, unpack_head
from kvbus_modes.ap import frames as ap_frames
from kvbus_modes.ap.merkle import fingerprint
from kvbus_modes.ap.repair import anti_entropy_frames as frames
from kvbus_modes.ap.repair.two_rounds import GARBAGE_COLLECTION_JOB
from tests.sim.support.bench import Bench

KEY = b"cart"
GRACE_SECONDS, PAUSE_SECONDS, JOB_SECONDS = 600, 30, 15


class Cluster(Bench):
    """Nodes whose owners of ``KEY`` all have its tombstone. ``sent`` lists the frames of the AP mode since then."""

    def __init__(self, size=3, age_seconds=GRACE_SECONDS + 1):
        super().__init__(size, partitions=1)
        self.time.run(1.0)
        self.first, self.second, self.third = self.owners(KEY)
        self.ask(self.first, "put", key=KEY, value=b"old", w=3)
        self.key, self.old_value = next(iter(self.engines[self.first].scan(b"", AFTER_ALL)))
        self.ask(self.first, "delete", key=KEY, w=3)
        self.tombstone = self.record_on(self.first)
        self.time.run(age_seconds)
        self.sent = []
        self.network.tap = self._record

    def _record(self, way, sent):
        self.sent += [(*way, frame, self.time.now) for frame in sent if frame[0] in ap_frames.FRAME_KINDS]

    def record_on(self, node):
        return self.engines[node].get(self.key)

    def receive(self, node, kind, payload, *, flags=0, epoch=1):
        """Deliver a frame from the first owner, and return the flags and the payload of the response, if any."""
        frame = pack_head(kind, space=0, batch=999, epoch=epoch, flags=flags) + payload
        self.deliver(node, lambda tick: tick.frames.append((self.first, frame)))
        self.time.run(0.1)
        answers = [
            frame for _, _, frame, _ in self.sent if frame[0] == frames.ANSWER and unpack_head(frame).batch == 999
        ]
        return (unpack_head(answers[0]).flags, answers[0][HEAD_BYTES:]) if answers else None

    def drop(self, kind, sender, *receivers):
        """Lose all frames of one kind from ``sender`` to ``receivers``."""
        post, ways = self.network.post, [(sender, each) for each in receivers]
        self.network.post = lambda way, sent: post(way, [each for each in sent if each[0] != kind or way not in ways])

    def proposal(self):
        return frames.fingerprints_payload({self.key: fingerprint(self.key, self.tombstone)})

    def collect(self, seconds):
        for _ in range(seconds // JOB_SECONDS):
            for node in self.nodes:
                self.deliver(node, lambda tick: tick.jobs.append(GARBAGE_COLLECTION_JOB))
            self.time.run(JOB_SECONDS)

    def times_asked(self, node):
        """Return the times at which a node was asked about the key."""
        return [at for _, to, frame, at in self.sent if to == node and frame[0] == frames.COLLECT and KEY in frame]


# ── members ──

AGREED, REFUSED, CANNOT_TELL = (0, b"\1"), (0, b"\0"), (frames.CANNOT_READ, b"")


@pytest.mark.parametrize(
    ("record", "age_seconds", "answer"),
    [
        ("the tombstone", GRACE_SECONDS + 1, AGREED),
        ("the tombstone", GRACE_SECONDS - 1, REFUSED),
        ("none", 0, AGREED),
        ("the old value", GRACE_SECONDS + 1, REFUSED),
        ("another tombstone", GRACE_SECONDS + 1, REFUSED),
    ],
)
def test_member_agrees_only_without_a_record_or_with_the_same_tombstone_after_its_grace(record, age_seconds, answer):
    cluster = Cluster(age_seconds=0)
    engine = cluster.engines[cluster.second]
    match record:
        case "none":
            engine.purge([cluster.key])
        case "the old value":
            engine.apply([cluster.key], [cluster.old_value])
        case "another tombstone":
            cluster.ask(cluster.second, "put", key=KEY, value=b"new", w=3)
            cluster.ask(cluster.second, "delete", key=KEY, w=3)
    engine.commit()
    cluster.time.run(age_seconds)
    assert cluster.receive(cluster.second, frames.COLLECT, cluster.proposal()) == answer


@pytest.mark.parametrize("question", ["keys", "partitions"])
@pytest.mark.parametrize("doubt", ["rebuild", "takeover", "other epoch", "failed append"])
def test_member_that_may_still_gain_an_old_value_agrees_to_nothing(doubt, question, monkeypatch):
    cluster = Cluster()
    mode = cluster.nodes[cluster.second].modes["ap"]
    match doubt:
        case "rebuild":
            cluster.network.silence(cluster.second, cluster.first, cluster.third)
            cluster.deliver(cluster.second, lambda tick: setattr(tick, "is_rebuilding", True))
        case "takeover":
            mode._ownership.pending_takeovers[0] = None
        case "failed append":
            monkeypatch.setattr(mode._replica.reserve, "is_exhausted", True)
    payload, flags = (
        (cluster.proposal(), 0) if question == "keys" else (cluster.key[:ENGINE_HEAD_BYTES], frames.PARTITIONS)
    )
    epoch = 2 if doubt == "other epoch" else 1
    assert cluster.receive(cluster.second, frames.COLLECT, payload, flags=flags, epoch=epoch) == CANNOT_TELL


def test_member_does_not_vote_on_a_corrupt_record(monkeypatch):
    def fail(engine, keys):
        raise CorruptionError("the checksum does not match", "table", 0)

    cluster = Cluster()
    for method in ("get", "multi_get"):
        monkeypatch.setattr(type(cluster.engines[cluster.second]), method, fail)
    assert cluster.receive(cluster.second, frames.COLLECT, cluster.proposal()) == CANNOT_TELL


@pytest.mark.parametrize(
    ("is_rewritten", "epoch", "is_purged"), [(False, 1, True), (True, 1, False), (False, 2, False)]
)
def test_purge_removes_only_the_agreed_record_under_the_agreed_topology(is_rewritten, epoch, is_purged):
    cluster = Cluster()
    if is_rewritten:
        cluster.ask(cluster.first, "put", key=KEY, value=b"new", w=3)
    cluster.receive(cluster.second, frames.PURGE, cluster.proposal(), epoch=epoch)
    assert (cluster.record_on(cluster.second) is None) is is_purged


# ── the initiator ──


@pytest.mark.parametrize("ending", ["is synced", "is rolled back"])
def test_first_round_waits_until_the_initiators_tombstone_is_durable(ending, monkeypatch):
    """A power failure or a full disk could otherwise bring back the old value after the initiator has agreed."""
    cluster = Cluster()
    engine, replica = cluster.engines[cluster.first], cluster.nodes[cluster.first].modes["ap"]._replica
    engine.apply([cluster.key], [cluster.old_value])
    engine.commit()
    if ending == "is rolled back":
        cluster.disks[cluster.first].capacity_bytes = 0
    replica.merge_in_intact([cluster.key], [cluster.tombstone], Effects())
    with monkeypatch.context() as slow_disk:
        slow_disk.setattr(type(engine), "commit", lambda engine: engine.durable_lsn)
        cluster.deliver(cluster.first, lambda tick: tick.jobs.append(GARBAGE_COLLECTION_JOB))
        cluster.time.run(0.1)
    assert cluster.times_asked(cluster.third) == []
    cluster.deliver(cluster.first, partial(cluster._commit, cluster.first, cluster.starts[cluster.first]))
    cluster.time.run(0.1)
    assert bool(cluster.times_asked(cluster.third)) is (ending == "is synced")


def test_first_round_proposes_no_record_that_was_rolled_back_after_the_search_had_read_it(monkeypatch):
    cluster = Cluster()
    mode = cluster.nodes[cluster.first].modes["ap"]

    def search_and_roll_back(tick):
        mode._replica.rollbacks += 1
        yield {cluster.key: fingerprint(cluster.key, cluster.tombstone)}

    monkeypatch.setattr(mode._tombstone_collector, "_proposal", search_and_roll_back)
    cluster.collect(JOB_SECONDS)
    assert not [frame for sender, _, frame, _ in cluster.sent if sender == cluster.first and KEY in frame]


def test_rounds_are_a_pause_apart():
    cluster = Cluster()
    cluster.collect(90)
    first_round, second_round = cluster.times_asked(cluster.third)
    assert second_round - first_round >= PAUSE_SECONDS
    assert [cluster.record_on(node) for node in cluster.nodes] == [None] * 3


@pytest.mark.parametrize("has_job", [False, True], ids=["between jobs", "with a job"])
@pytest.mark.parametrize("answers", range(1, 7))
def test_new_topology_needs_two_new_rounds(answers, has_job):
    """The topology changes as a member sends an answer. A new member must be asked twice, like all others."""
    cluster = Cluster()
    record, questions, changed_at = cluster.network.tap, [], []

    def change_topology(way, sent):
        record(way, sent)
        if way[0] == cluster.first:
            questions.extend((way[1], unpack_head(frame).batch) for frame in sent if frame[0] == frames.COLLECT)
        elif len(questions) == answers and not changed_at and any(frame[0] == frames.ANSWER for frame in sent):
            changed_at.append(cluster.time.now)
            cluster.topology.update(cluster.topology.state.next())
            if has_job:
                cluster.deliver(cluster.first, lambda tick: tick.jobs.append(GARBAGE_COLLECTION_JOB))

    cluster.network.tap = change_topology
    cluster.collect(180)
    assert cluster.record_on(cluster.first) is None
    for node in (cluster.second, cluster.third):
        assert len([at for at in cluster.times_asked(node) if at > changed_at[0]]) >= 2


def test_new_topology_during_the_pause_needs_two_new_rounds():
    cluster = Cluster()
    cluster.collect(2 * JOB_SECONDS)
    assert len(cluster.times_asked(cluster.third)) == 1
    cluster.topology.update(cluster.topology.state.next())
    cluster.collect(120)
    assert len(cluster.times_asked(cluster.third)) == 3


@pytest.mark.parametrize(("sender", "receiver"), [(0, 2), (1, 2), (2, 0)])
def test_nothing_is_purged_until_every_member_has_confirmed_the_delivery_of_its_frames(sender, receiver):
    cluster = Cluster()
    owners = cluster.owners(KEY)
    cluster.drop(frames.WANTED, owners[sender], owners[receiver])
    cluster.collect(120)
    assert cluster.times_asked(cluster.third)
    assert [cluster.record_on(node) for node in cluster.nodes] == [cluster.tombstone] * 3


@pytest.mark.parametrize("arrives_after_seconds", [0, 2 * JOB_SECONDS], ids=["first round", "second round"])
def test_old_value_on_a_member_that_is_no_owner_blocks_the_purge(arrives_after_seconds):
    cluster = Cluster(4)
    (fallback,) = set(cluster.nodes) - set(cluster.owners(KEY))
    cluster.drop(ap_frames.WRITE, fallback, *cluster.owners(KEY))
    cluster.collect(arrives_after_seconds)
    cluster.nodes[fallback].modes["ap"]._replica.merge_in_intact([cluster.key], [cluster.old_value], Effects())
    cluster.engines[fallback].commit()
    cluster.collect(120)
    assert cluster.times_asked(fallback)
    assert cluster.record_on(cluster.first) == cluster.tombstone
