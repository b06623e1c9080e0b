"""A node starts from every prefix of its commit log, and the cluster loses no acknowledged write.

Each workload first runs undisturbed, to list the records that one node writes. It then runs once more for each of these
records: the node loses power while it writes the record, its log ends right before it, and it restarts.
"""

from contextlib import suppress
from functools import partial

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.errors import ClientError, Conflict
from kvbus.ports.engine import EngineSettings
from kvbus.sim.disk import PowerCut
from kvbus.sim.world import World
from kvbus.testing.convergence import digests_converged
from kvbus_modes.ap.versions.expiry import dead_since
from kvbus_modes.cp.raft import entries
from kvbus_modes.cp.raft.receipts import ReceiptKeys
from kvbus_storage.log.format import Kind, segment_name, segment_number
from kvbus_storage.log.payload import decode_batch, decode_entries, decode_keys, decode_state
from kvbus_storage.log.reader import read_records
from tests.sim.support.raft_logs import limit_logs

KEYSPACES = {name: Keyspace(name=name, mode=name) for name in ("ap", "cp")}
AP_SPACE = KEYSPACES["ap"].engine_head(0)[:4]
PATIENCE_SECONDS = 60.0
LOCAL_KINDS = {
    "AP put", "AP put with TTL", "AP delete", "AP purge", "CP put", "CP put with TTL", "CP delete", "CP cas",
    "CP incr with id", "CP expiry", "CP purge", "Raft empty entry", "Raft vote", "Raft voter mark", "APPLIED", "SEAL",
}  # fmt: skip
CLUSTER_KINDS = LOCAL_KINDS | {"Raft truncation", "Raft trim", "Raft group forgotten", "CP snapshot part"}


class Run:
    """A simulated cluster in which ``victim`` loses power while it writes the record at ``cut`` (segment, offset)."""

    def __init__(self, nodes, victim, cut=None):
        self.world = World(
            nodes, seed=1, partitions=2, raft_groups=1, keyspaces=KEYSPACES, tombstone_grace_seconds=1.0,
            repair_seconds=1.0, storage=EngineSettings(memory_bytes=1 << 20),
        )  # fmt: skip
        self.victim, self._cut, self.was_cut = victim, cut, False
        self.records = {}
        # The node that clients send their requests to.
        self.entry = "n1"
        self.expected = {"ap": {}, "cp": {}}
        self._run, self.world.timeline.run = self.world.timeline.run, self._run_through_power_cut
        self._watch_disk()

    def _watch_disk(self):
        if self.victim in self.world.processes and not self.was_cut:
            disk = self.world.processes[self.victim].disk
            disk.on_step = partial(self._disk_changed, disk)

    def _disk_changed(self, disk):
        segment = max(filter(None, map(segment_number, disk.files)), default=0)
        if not segment or (self._cut and segment != self._cut[0]):
            return
        file = disk.open(segment_name(segment))
        if self._cut is None:
            self.records |= {(segment, each.offset): each for each in read_records(file, segment, file.size)}
        elif file.read(self._cut[1], 4).strip(b"\0"):
            disk.on_step = lambda: None
            raise PowerCut

    def _run_through_power_cut(self, seconds, until=None):
        timeline = self.world.timeline
        end = timeline.now + seconds
        try:
            self._run(seconds, until)
        except PowerCut:
            self.was_cut = True
            process = self.world.processes[self.victim]
            process.run_maintenance("kill_worker")
            image = process.disk.kill()
            image.files[segment_name(self._cut[0])].shorten(self._cut[1])
            self.world.kill(self.victim)
            process.disk = image
            self.world.start(self.victim)
            self._run(end - timeline.now, until)

    def sleep(self, seconds):
        self.world.timeline.run(seconds)

    def wait(self, condition):
        end = self.world.timeline.now + PATIENCE_SECONDS
        while not condition():
            assert self.world.timeline.now < end, "the cluster makes no progress"
            self.sleep(0.1)

    def call(self, keyspace, operation, *arguments, **options):
        """Repeat an idempotent operation until it succeeds."""
        results = []

        def succeeds():
            with self.world.client(self.entry, keyspace=keyspace, deadline_ms=1000) as client:
                try:
                    results.append(getattr(client, operation)(*arguments, **options))
                except Conflict:
                    # An earlier attempt has succeeded; check() verifies that.
                    results.append(None)
                except ClientError:
                    return False
            return not getattr(results[-1], "degraded", False)

        self.wait(succeeds)
        return results[-1]

    def put(self, keyspace, key, value):
        self.call(keyspace, "put", key, value)
        self.expected[keyspace][key] = value

    def write_every_kind(self):
        for keyspace in KEYSPACES:
            self.put(keyspace, b"kept", b"1")
            self.call(keyspace, "put", b"deleted", b"1")
            self.call(keyspace, "delete", b"deleted")
            self.call(keyspace, "put", b"expired", b"1", ttl_ms=200)
        self.call("cp", "cas", b"kept", b"2", rev=self.call("cp", "get", b"kept").rev)
        assert self.call("cp", "incr", b"counter", id=b"once") == 1
        self.expected["cp"] |= {b"kept": b"2", b"counter": b"1"}
        self.sleep(4)
        self.world.processes[self.victim].run_maintenance("flush")
        self.sleep(1)
        self.world.stop(self.victim)
        self.sleep(3)
        if not self.world.processes[self.victim].is_up:
            self._watch_disk()
            self.world.start(self.victim)

    def change_members(self, op, name):
        if op == "join":
            self.world.join(name, self._watch_disk)
        else:
            self.world.change_members("admin.leave", {"name": name})
        self.wait(lambda: (name in self.world.members()) == (op == "join") and self._is_steady())
        if op == "leave":
            self.sleep(1)
            self.world.kill(name)

    def _is_steady(self):
        return not self.world.pending_admin_commands and self.world.is_agreed() and not self.world.is_rebalancing()

    def victim_leads(self):
        """Request a leader transfer to the victim, and report whether the victim is the leader."""
        victim = self.world.processes[self.victim]
        for name in self.world.members():
            process = self.world.processes[name]
            mode = process.node.modes["cp"]
            if process is not victim:
                mode.groups[0].transfer_leadership(victim.index, process.clock.monotonic(), mode._replicas.output)
        return victim.node.modes["cp"].status()["leaders"]

    def check(self):
        """Check the values that clients read, and check that all replicas are identical."""
        self.wait(lambda: all(self.world.processes[name].node.is_ready() for name in self.world.members()))
        assert self.call("cp", "incr", b"counter", id=b"once") == 1
        for keyspace, expected in self.expected.items():
            for key in (*expected, b"deleted", b"expired"):
                assert set(self.call(keyspace, "get", key).values) == ({expected[key]} if key in expected else set())
            with self.world.client(self.world.members()[-1], keyspace=keyspace) as client:
                assert {entry.key for entry in client.scan()} == expected.keys()
            self.wait(lambda keyspace=keyspace: digests_converged(self.world.digests(keyspace)).ok is not False)


def single_node(cut=None):
    run = Run(1, "n1", cut)
    run.write_every_kind()
    run.check()
    return run


def cluster(cut=None):
    """Let n4 join, lose an uncommitted entry as a leader, catch up from a snapshot, and leave."""
    run = Run(3, "n4", cut)
    world = run.world
    run.put("ap", b"moved", b"1")
    run.put("cp", b"moved", bytes(2000))
    run.sleep(1)
    run.change_members("join", "n4")
    run.entry = "n4"
    run.change_members("leave", "n1")
    run.write_every_kind()

    with world.client("n4", keyspace="cp", deadline_ms=300) as client:
        # The client connects first, because the victim soon tries to return the leadership.
        with suppress(ClientError):
            client.get(b"kept", deadline_ms=2000)
        run.wait(run.victim_leads)
        world.partition("n4")
        with suppress(ClientError):
            client.put(b"deleted", b"never committed")
    # The first write replaces that entry. The second one exceeds the log budget, so n4 needs a snapshot.
    for key, value in (b"small", b"1"), (b"large", bytes(2000)):
        run.entry = "n2"
        world.partition("n4")
        run.put("cp", key, value)
        run.sleep(1)
        world.heal()
        run.entry = "n4"
        run.check()

    run.entry = "n2"
    run.change_members("join", "n5")
    run.change_members("leave", "n4")
    run.check()
    return run


def kinds_of(records):
    kinds, last = set(), {}
    for record in records:
        if record.kind == Kind.RECORD:
            kinds.update(map(stored_kind, *decode_batch(record.payload)))
        elif record.kind == Kind.PURGE:
            kinds.update("AP purge" if key.startswith(AP_SPACE) else "CP purge" for key in decode_keys(record.payload))
        elif record.kind == Kind.RAFT_ENTRY:
            found = decode_entries(record.payload)
            kinds.update(entry_kind(entries.decode(entry)) for entry in found.entries)
            for index, term in enumerate(found.terms, found.first):
                if last.get(index, term) != term:
                    kinds.add("Raft truncation")
                last[index] = term
        elif record.kind == Kind.RAFT_STATE:
            kinds.update(state_kinds(decode_state(record.payload)))
        else:
            kinds.add(Kind(record.kind).name)
    return kinds


def stored_kind(key, record):
    if not key.startswith(AP_SPACE):
        return "CP snapshot part"
    if dead_since(record) == float("inf"):
        return "AP put"
    return "AP put with TTL" if key.endswith(b"expired") else "AP delete"


def entry_kind(change):
    if not change.keys:
        return "Raft empty entry"
    if ReceiptKeys(1).is_receipt(change.keys[-1]):
        return "CP incr with id"
    if change.values[0] is None:
        return "CP delete" if change.is_unconditional else "CP expiry"
    if change.expires_at_ms:
        return "CP put with TTL"
    return "CP put" if change.is_unconditional else "CP cas"


def state_kinds(state):
    if state.is_forgotten:
        return ["Raft group forgotten"]
    if state.group >> 31:
        return ["Raft voter mark"]
    return ["Raft vote"] * bool(state.vote) + ["Raft trim"] * bool(state.offset)


def check_every_prefix(workload, kinds):
    records = workload().records
    assert kinds_of(records.values()) >= kinds, kinds - kinds_of(records.values())
    for cut, record in records.items():
        try:
            assert workload(cut).was_cut
        except Exception as error:
            error.add_note(f"the log ended before {Kind(record.kind).name} {record.lsn} at {cut}")
            raise


def test_a_single_node_starts_from_every_prefix_of_its_log():
    check_every_prefix(single_node, LOCAL_KINDS)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_cluster_member_starts_from_every_prefix_of_its_log(monkeypatch):
    limit_logs(monkeypatch, 1500)
    check_every_prefix(cluster, CLUSTER_KINDS)
