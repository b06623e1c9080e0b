"""The rules by which a replica records a history, checks a position, and maintains the marker as a leader."""

from types import SimpleNamespace

import pytest

from kvbus.consensus.messages import AppendResponse, HeartbeatResponse
from kvbus.core.backup.changes import ExportedChanges, Position
from kvbus.core.history import RECOVERY, HistoryPage
from kvbus.core.history_positions import index_of, is_anchored, position_of
from kvbus.core.keyspace import Keyspace
from kvbus.errors import CorruptionError, HistoryLost, NoQuorum
from kvbus_modes.cp.change_export import ChangeExport
from kvbus_modes.cp.raft import history_retention
from kvbus_modes.cp.raft.entries import Change, at_change_time, decode
from kvbus_modes.cp.raft.history import Histories, Marker, _check_position
from kvbus_modes.cp.raft.history_retention import HistoryRetention
from kvbus_modes.cp.raft.receipts import ReceiptKeys, stored_hours
from tests.unit.consensus.stepped_replica import GROUP, leader_with_commit
from tests.unit.cp.stores import group_store

NOW_MS, KEEP_MS = 1_700_000_000_000, 60_000
KEYSPACE = Keyspace(name="default", mode="cp", history_ms=KEEP_MS)
OTHER = Keyspace(name="other", mode="cp")
HEAD = KEYSPACE.engine_head(GROUP)
RECORD_BYTES = 78 + len(b"key") + len(b"value")


class Leader:
    """A leader whose entries are applied only on request. Its clocks are ``wall_ms`` and ``unconfirmed_ms``."""

    def __init__(self):
        self.replica, self.term = leader_with_commit()
        self.group, self.engine, self.wall_ms, self.unconfirmed_ms = self.replica.group, self.replica.engine, NOW_MS, 0
        topology = SimpleNamespace(
            partitions=4, raft_group_of=range(4), origin_spaces={}, state=SimpleNamespace(features=("history_ms",))
        )
        self.context = SimpleNamespace(
            engine=self.engine,
            topology=topology,
            keyspaces={"default": KEYSPACE, "other": OTHER},
            upper_bound_ms=lambda wall_ms: None,
            confirmed_ms=lambda wall_ms: wall_ms - self.unconfirmed_ms,
        )
        store = group_store(self.engine, [KEYSPACE, OTHER], topology)
        self.histories = Histories(self.context, {GROUP: self.group}, store, pytest.fail)
        self.retention = HistoryRetention(self.context, self.histories, pytest.fail)

    def maintain(self, after_ms=1000):
        """Propose the entries of one step, and return their number."""
        self.wall_ms += after_ms
        entries, _ = self.retention.poll([self.group], self.wall_ms / 1000, self.wall_ms)
        for _, entry in entries:
            self.replica.propose(entry)
        return len(entries)

    def put(self, *keys):
        self.replica.propose(Change(keys, [b"value"] * len(keys), [None] * len(keys), self.wall_ms).encode())

    def apply(self):
        log = self.group.log
        self.replica.commit()
        self.replica.hear(1, AppendResponse(self.term, log.last_index, True))
        records = self.histories.apply(GROUP, log, log.last_index, self.engine.multi_get).records
        self.engine.raft_log.apply(GROUP, log.last_index, [*records], [*records.values()])

    def marker(self):
        return next(iter(self.histories.markers(self.group).values()))

    def read(self, position=None):
        """Return the keys after a position, and the next position."""
        positions, page = {GROUP: position}, HistoryPage(1 << 20)
        self.histories.read(KEYSPACE, positions, b"", page)
        return page.keys, positions[GROUP]

    def keys(self):
        return self.read(self.marker().floor << 20 | self.marker().started_ms % (1 << 20))[0]


def recording():
    leader = Leader()
    leader.maintain()
    leader.apply()
    return leader


def test_recording_starts_and_ends_at_the_markers_entries_within_one_batch():
    leader = Leader()
    leader.put(HEAD + b"before")
    leader.apply()
    leader.maintain()
    leader.put(HEAD + b"first", OTHER.engine_head(GROUP) + b"foreign")
    leader.apply()
    assert leader.keys() == [b"first"]
    leader.context.keyspaces = {"default": Keyspace(name="default", mode="cp")}
    leader.maintain()
    leader.put(HEAD + b"after")
    leader.apply()
    assert len([*leader.histories.records(next(iter(leader.histories.markers(leader.group))), 0)]) == 1


def test_leader_applies_inherited_entries_and_its_own_proposal_before_the_next_step():
    leader = Leader()
    leader.put(HEAD + b"inherited")
    assert leader.maintain() == 0
    leader.apply()
    assert [leader.maintain(), leader.maintain()] == [1, 0]


@pytest.mark.parametrize(("features", "count"), [((), 0), (("history_ms",), 1)])
def test_history_waits_until_the_document_lists_the_feature(features, count):
    leader = Leader()
    leader.context.topology.state.features = features
    assert leader.maintain() == count


def test_record_stays_until_its_retention_has_certainly_passed():
    leader = recording()
    leader.put(HEAD + b"key")
    leader.apply()
    leader.unconfirmed_ms = 1000
    assert [leader.maintain(KEEP_MS), leader.maintain(1000)] == [0, 1]
    leader.apply()
    assert (leader.keys(), leader.marker().floor) == ([], leader.group.log.last_index - 1)


def test_record_has_the_latest_possible_time():
    leader, error_ms = recording(), 5000
    leader.context.upper_bound_ms = lambda time_ms: time_ms + error_ms
    for value in (b"value", None):
        entry = Change([HEAD + b"key"], [value], [None], leader.wall_ms).encode()
        leader.replica.propose(*leader.histories.stamp([entry], leader.wall_ms))
    position, page = leader.marker().started_ms % (1 << 20), HistoryPage(1 << 20)
    leader.apply()
    leader.histories.read(KEYSPACE, {GROUP: position}, b"", page)
    assert (page.values, page.times_ms) == ([b"value", None], [leader.wall_ms + error_ms] * 2)


def test_entry_gets_no_change_time_while_a_member_without_histories_can_connect():
    leader, entry = Leader(), Change([HEAD + b"key"], [b"value"], [None], NOW_MS).encode()
    leader.context.upper_bound_ms, leader.context.topology.state.features = lambda time_ms: time_ms + 5000, ()
    assert leader.histories.stamp([entry], NOW_MS) == [entry]


def test_expected_revision_is_not_taken_for_a_change_time():
    entry = Change([HEAD + b"key"], [b"value"], [b"\xfe" * 8], NOW_MS).encode()
    assert at_change_time(entry, entry) == entry


def test_record_from_the_future_stays_for_the_retention_that_the_leaders_measure():
    leader = recording()
    leader.replica.propose(Change([HEAD + b"future"], [b""], [None], 2 * NOW_MS).encode())
    leader.apply()
    kept = []
    for after_ms in (1000, KEEP_MS - 1000, None, 1000, 1000):
        if after_ms is None:
            leader.retention = HistoryRetention(leader.context, leader.histories, pytest.fail)
        assert leader.maintain(after_ms or KEEP_MS) == 1
        leader.apply()
        kept.append(len(leader.keys()))
    assert kept == [1, 1, 1, 1, 0]


def test_long_backlog_is_trimmed_in_steps_without_a_pause(monkeypatch):
    monkeypatch.setattr(history_retention, "_STEP_BYTES", 1)
    leader = recording()
    leader.put(HEAD + b"a")
    leader.put(HEAD + b"b")
    leader.apply()
    leader.maintain(KEEP_MS + 5000)
    leader.apply()
    assert (leader.keys(), leader.retention.lag_ms) == ([b"b"], 5000)
    assert (leader.maintain(0), leader.retention.lag_ms) == (1, None)


def test_size_is_the_same_after_the_state_is_read_again():
    leader = recording()
    for key in (b"old", b"new"):
        leader.put(HEAD + key)
        leader.apply()
        leader.maintain(KEEP_MS // 2)
    leader.apply()
    cached = leader.histories.sizes(leader.wall_ms)
    leader.histories.forget()
    assert cached == leader.histories.sizes(leader.wall_ms) == {"default": (RECORD_BYTES, KEEP_MS // 2000)}


def test_entries_whose_records_were_not_stored_count_only_once():
    leader = recording()
    leader.put(HEAD + b"key")
    leader.histories.apply(GROUP, leader.group.log, leader.group.log.last_index, leader.engine.multi_get)
    leader.apply()
    assert leader.histories.sizes(leader.wall_ms)["default"].size_bytes == RECORD_BYTES


def test_unreadable_marker_stops_only_a_cluster_that_may_have_a_history(monkeypatch):
    def corrupt(engine, keys):
        raise CorruptionError("a block is corrupt", "table", 0)

    leader = Leader()
    leader.put(HEAD + b"key")
    monkeypatch.setattr(type(leader.engine), "multi_get", corrupt)
    with pytest.raises(CorruptionError):
        leader.apply()
    leader.context.topology.state.features = ()
    leader.apply()
    assert leader.group.log.applied_index == leader.group.log.last_index


def test_heads_are_found_without_a_walk_over_all_partitions_unless_a_keyspace_was_switched():
    leader = Leader()
    del leader.context.topology.raft_group_of
    assert len(leader.histories.markers(leader.group)) == 2


def test_history_key_in_an_unapplied_entry_is_not_taken_for_a_receipt():
    leader = recording()
    (marker_key, _) = leader.histories.markers(leader.group)
    receipts = ReceiptKeys(4, stored_hours=lambda *bounds: stored_hours(leader.engine, *bounds))
    candidates = receipts.candidates(HEAD, b"id", NOW_MS, [marker_key + bytes(8)])
    assert candidates == ReceiptKeys(4).candidates(HEAD, b"id", NOW_MS)


@pytest.mark.parametrize(("tag_offset", "cause"), [(0, "replaced"), (1, "restarted")])
def test_position_beyond_the_log_is_lost_only_after_a_later_heartbeat_round(tag_offset, cause):
    def read():
        leader.read(position)

    def acknowledge_round():
        leader.replica.hear(1, HeartbeatResponse(leader.term, leader.group.leader_state.round))

    leader = recording()
    position = leader.group.log.last_index + 1 << 20 | (leader.marker().started_ms + tag_offset) % (1 << 20)
    for _ in range(2):
        acknowledge_round()
        with pytest.raises(NoQuorum):
            read()
    leader.replica.wait(0.4)
    acknowledge_round()
    with pytest.raises(HistoryLost) as raised:
        read()
    assert raised.value.details["cause"] == cause
    leader.replica.wait(5)
    assert leader.group.leader_state is None
    with pytest.raises(NoQuorum):
        read()


def with_writes(*steps):
    """Return a leader that has applied one entry for each step. None is a write to another keyspace."""
    leader = recording()
    for after_ms in steps:
        leader.wall_ms += after_ms or 0
        leader.put(HEAD + b"key" if after_ms else OTHER.engine_head(GROUP) + b"key")
    leader.apply()
    return leader


@pytest.mark.parametrize("is_trimmed", [False, True])
@pytest.mark.parametrize(
    ("before", "after"),
    [((1, 1), (1, 2)), ((1, 1), (1, 2, 1)), ((1, 1), (1, None)), ((1, None), (1, 1)), ((None,), (1,)), ((1,), (None,))],
)
def test_position_is_lost_if_a_rollback_has_changed_the_records_before_it(before, after, is_trimmed):
    position, leader = with_writes(*before).read()[1], with_writes(*after)
    if is_trimmed and leader.maintain(KEEP_MS + 1):
        leader.apply()
    with pytest.raises(HistoryLost) as raised:
        leader.read(position)
    assert raised.value.details["cause"] == ("too_old" if is_trimmed and len(after) > len(before) else "replaced")


def test_position_outlasts_the_removal_of_its_record_and_a_restart():
    leader = with_writes(1, None)
    _, position = leader.read()
    assert leader.maintain(KEEP_MS) == 1
    leader.put(HEAD + b"next")
    leader.apply()
    keys, following = leader.read(position)
    leader.histories.forget()
    assert (keys, leader.read(position), leader.read(following)) == ([b"next"], (keys, following), ([], following))


def test_position_outlasts_a_restart_after_a_leader_of_0_11_0_has_removed_its_record(monkeypatch):
    leader, encode = with_writes(1), Marker.encode
    monkeypatch.setattr(Marker, "encode", lambda marker: encode(marker)[:24])
    assert leader.maintain(KEEP_MS) == 1
    leader.apply()
    _, position = leader.read()
    leader.histories.forget()
    assert leader.read(position) == ([], position)


def test_stored_position_without_an_anchor_continues_and_gains_one():
    leader = with_writes(1)
    anchored = leader.read(None)[1]
    stored = position_of(index_of(anchored), leader.marker().started_ms, None)
    assert (is_anchored(stored), is_anchored(anchored), leader.read(stored)[1]) == (False, True, anchored)


def test_replica_that_is_behind_a_position_returns_it_unchanged():
    position, leader = with_writes(1, 1).read()[1], with_writes(1)
    leader.put(HEAD + b"unapplied")
    assert leader.read(position) == ([], position)


def enable_recovery(leader):
    leader.context.topology.state.features += (RECOVERY,)
    assert leader.maintain() == 1
    leader.apply()
    return leader


def recorded(leader, *changes):
    """Apply one entry for each change, and return the changes of all records."""
    for change in changes:
        leader.replica.propose(change._replace(time_ms=leader.wall_ms).encode())
    leader.apply()
    marker_key, _ = leader.histories.markers(leader.group)
    return [decode(record.entry) for record in leader.histories.records(marker_key, 0)]


@pytest.mark.parametrize(("can_recover", "expiries"), [(False, [()]), (True, [(2 * NOW_MS, 0), (3 * NOW_MS,)])])
def test_records_have_touches_and_expiry_times_only_after_the_marker_says_so(can_recover, expiries):
    leader = enable_recovery(recording()) if can_recover else recording()
    # The write to the other keyspace keeps the entry from being recorded as it is.
    keys = [HEAD + b"expiring", HEAD + b"lasting", OTHER.engine_head(GROUP) + b"foreign"]
    puts = Change(keys, [b"value"] * 3, [None] * 3, expires_at_ms=2 * NOW_MS, expiries=[2 * NOW_MS, 0, 0])
    touch = Change(keys[:1], [None], [None], expires_at_ms=3 * NOW_MS, is_touch=True)
    assert [each.expiries for each in recorded(leader, puts, touch)] == expiries


def test_deletion_of_an_absent_key_is_not_recorded_as_a_touch():
    leader = enable_recovery(with_writes(1))
    deletion = Change([HEAD + b"key"], [None], [None])
    assert [each.values for each in recorded(leader, deletion, deletion)] == [[b"value"], [None]]


def set_retention(leader, history_ms):
    leader.context.keyspaces = {"default": Keyspace(name="default", mode="cp", history_ms=history_ms)}
    assert leader.maintain() == 1
    leader.apply()


def test_only_a_running_history_with_expiry_times_has_a_recovery_position():
    def position():
        return leader.histories.recovery_position(KEYSPACE, GROUP)

    leader = Leader()
    assert position() is None
    set_retention(leader, KEEP_MS)
    assert position() is None
    enable_recovery(leader)
    assert position() == (leader.marker().started_ms, 0, 0)
    set_retention(leader, 0)
    assert position() is None


@pytest.mark.parametrize(
    "retentions_ms", [(), (KEEP_MS, 0), (KEEP_MS, 0, KEEP_MS)], ids=["absent", "ended", "restarted"]
)
def test_recovery_position_is_lost_unless_its_history_is_still_running(retentions_ms):
    leader, position = Leader(), Position(recording().marker().started_ms, 0, 0)
    for history_ms in retentions_ms:
        set_retention(leader, history_ms)
    with pytest.raises(HistoryLost) as raised:
        leader.histories.recovery_records(KEYSPACE, GROUP, position)
    assert raised.value.details["cause"] == "restarted"


def exported(leader, after, read_result=(0, []), on_corrupt=pytest.fail):
    """Return the export of the leader's group, if its linearizable read has ``read_result``."""
    dispatcher = SimpleNamespace(begin=lambda read, confirmed, now, out, **_: confirmed([read_result], 1, now, out))
    results = []
    export = ChangeExport(leader.histories, KEYSPACE, after, on_corrupt, lambda result, _: results.append(result))
    export.start(dispatcher, [GROUP], 0.0, None)
    (result,) = results
    return result


def test_group_is_exported_only_if_its_history_can_serve_a_recovery_and_its_linearizable_read_succeeds():
    leader = recording()
    assert exported(leader, {}) == []
    enable_recovery(leader)
    position = Position(leader.marker().started_ms, 0, 0)
    assert exported(leader, {}) == exported(leader, {GROUP: position}) == [ExportedChanges(GROUP, position, False, b"")]
    assert exported(leader, {}, NoQuorum("no majority has answered")) == []


def test_group_with_a_corrupt_history_is_reported_and_not_exported(monkeypatch):
    def fail(*_):
        raise CorruptionError("a block is corrupt", "table", 0)

    leader, corrupt = recording(), []
    after = {GROUP: Position(leader.marker().started_ms, 0, 0)}
    monkeypatch.setattr(leader.histories, "recovery_records", fail)
    assert exported(leader, after, on_corrupt=lambda groups, *_: corrupt.extend(groups)) == []
    assert corrupt == [GROUP]


STARTED, ENDED = Marker(started_ms=7, floor=5), Marker(floor=5)


@pytest.mark.parametrize(
    ("is_void", "marker", "index", "tag", "outcome"),
    [
        (False, STARTED, None, 0, 11),
        (False, ENDED, None, 0, NoQuorum),
        (False, STARTED, 5, 7, 5),
        (False, STARTED, 4, 7, "too_old"),
        (False, STARTED, 12, 7, 12),
        (True, STARTED, 13, 7, "replaced"),
        (False, STARTED, 10, 8, "restarted"),
        (False, ENDED, 10, 0, "restarted"),
        (False, STARTED, 13, 8, NoQuorum),
        (True, STARTED, 13, 8, "restarted"),
        (True, ENDED, 13, 8, "restarted"),
    ],
)
def test_position_is_lost_only_if_the_replica_is_not_behind_it(is_void, marker, index, tag, outcome):
    group = SimpleNamespace(commit_index=11, log=SimpleNamespace(applied_index=10, last_index=12))
    try:
        result = _check_position(group, marker, None if index is None else index << 20 | tag, is_void=is_void)
    except HistoryLost as error:
        result = error.details["cause"]
    except NoQuorum:
        result = NoQuorum
    assert result == outcome
