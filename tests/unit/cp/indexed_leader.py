"""A Raft leader with one index, for tests without a node."""

from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from kvbus.consensus.messages import AppendResponse
from kvbus.core.indexes.definition import Definition, Field
from kvbus.core.indexes.encoding import AFTER_VALUES
from kvbus.core.indexes.setting import INDEXES
from kvbus.core.keyspace import Keyspace
from kvbus.core.pacing import Pacer
from kvbus.errors import CorruptionError
from kvbus_modes.cp.indexes.builder import IndexBuilder
from kvbus_modes.cp.indexes.maintenance import Indexes
from kvbus_modes.cp.indexes.records import marker_key
from kvbus_modes.cp.raft.entries import Change, apply
from kvbus_modes.cp.requests.group_request import IndexScan
from kvbus_modes.cp.requests.index_reads import IndexRead
from tests.unit.consensus.stepped_replica import GROUP, leader_with_commit
from tests.unit.cp.stores import group_store

BY_RANK = Definition("t/", [Field.plain("number:rank")])
KEYSPACE = Keyspace(name="default", mode="cp", indexes=(BY_RANK.text,))
OTHER = Keyspace(name="other", mode="cp")
HEAD, MARKER = KEYSPACE.engine_head(GROUP), marker_key(KEYSPACE.space, GROUP)
KEY = HEAD + b"t/a"


def ranked(rank):
    return b'{"rank": %d}' % rank


class Leader:
    """A leader whose entries are applied only on request. The topology gives its group ``owners`` replicas."""

    def __init__(self, owners=3):
        self.replica, self.term = leader_with_commit()
        self.group, self.log, self.engine = self.replica.group, self.replica.group.log, self.replica.engine
        self.topology = SimpleNamespace(
            partitions=4,
            raft_group_of=range(4),
            raft_owners={GROUP: range(owners)},
            origin_spaces={},
            state=SimpleNamespace(features=(INDEXES,)),
        )
        keyspaces = {"default": KEYSPACE, "other": OTHER}
        context = SimpleNamespace(engine=self.engine, topology=self.topology, me=0, pacer=Pacer(), keyspaces=keyspaces)
        self.groups, self.corrupt_groups = {GROUP: self.group}, []
        self.store = group_store(self.engine, [KEYSPACE, OTHER], self.topology)
        self.indexes = Indexes(context, self.groups, self.store)
        no_full_disks = SimpleNamespace(describe=lambda group_id: "")
        self.builder = IndexBuilder(context, self.indexes, self.store, no_full_disks, self.corrupt_groups.append)

    def write(self, key, value, expires_at_ms=0):
        self.replica.propose(Change([key], [value], [None], 0, expires_at_ms).encode())

    def step(self):
        """Propose the builder's next entry, and return whether there is one."""
        self.builder.poll_soon()
        if step := self.builder.poll([self.group], self.replica.now, 0):
            self.replica.propose(step.entry)
        return step is not None

    def batch(self, last=None):
        """Return the records that the log up to ``last`` and its index entries change, without storing them."""
        first, last = self.log.applied_index + 1, last or self.log.last_index
        self.replica.commit()
        self.replica.hear(1, AppendResponse(self.term, self.log.last_index, True))
        records = apply(self.log.entries(first, last), first, self.engine.multi_get).records
        self.indexes.update(GROUP, self.log, last, records)
        return records

    def apply(self, last=None):
        self.install(self.batch(last), last or self.log.last_index)

    def install(self, records, applied_index):
        """Store records without the knowledge of the indexes, as a snapshot does."""
        self.engine.raft_log.apply(GROUP, applied_index, [*records], [*records.values()])

    def build(self):
        while self.step():
            self.apply()

    def listed(self, log=None):
        return [*self.indexes.of(GROUP, log or self.log).markers[MARKER].values()]

    def keys(self, wall_ms=0):
        """Return the user keys that are live at ``wall_ms``, in the order of the index."""
        request = IndexScan(
            *(KEYSPACE.space, GROUP, 0, BY_RANK.id, b"", AFTER_VALUES, 0),
            reverse=False,
            only_misfits=False,
            max_entries=1000,
            max_bytes=1000,
        )
        read = IndexRead(self.engine, self.indexes.of(GROUP, self.log), request, wall_ms)
        return [key.removeprefix(HEAD) for _, key in read.rows()]

    def stored(self, low, high):
        return {key: record for key, record in self.engine.scan(low, high) if record}

    @contextmanager
    def unreadable(self, key):
        def failing(engine, keys):
            if key in keys:
                raise CorruptionError("unreadable", "table", 0)
            return multi_get(engine, keys)

        multi_get = type(self.engine).multi_get
        self.indexes.forget()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(type(self.engine), "multi_get", failing)
            yield


def with_records(owners=3):
    leader = Leader(owners)
    for rank, key in enumerate([b"t/c", b"t/b", b"t/a"]):
        leader.write(HEAD + key, ranked(rank))
    leader.apply()
    return leader


def indexed(owners=3):
    leader = with_records(owners)
    leader.build()
    assert leader.keys() == [b"t/c", b"t/b", b"t/a"]
    return leader
