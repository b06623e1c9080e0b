"""The rules by which a query reads a replica's index, and merges it with the responses of other groups' leaders."""

from types import SimpleNamespace

import pytest

from kvbus.core.columns import pack_full_column
from kvbus.core.indexes.query import IndexQuery
from kvbus.core.request import ScanRequest
from kvbus.core.tick import Effects
from kvbus.errors import BadRequest, NoQuorum
from kvbus_modes.cp.requests import engine_reads
from kvbus_modes.cp.requests.index_queries import _FINGERPRINT_BYTES, QueryParts, RunningQuery
from kvbus_modes.cp.requests.read_index_reads import ReadIndex
from tests.unit.consensus.stepped_replica import GROUP
from tests.unit.cp.indexed_leader import BY_RANK, HEAD, KEY, KEYSPACE, indexed, ranked

REMOTE_GROUPS = (1, 2)


class Query:
    """A query of the local group ``GROUP`` and of ``remote_groups``, whose confirmation and responses a test delivers.

    Attributes:
        sent: The request to each group's leader, and the callback for its response.
        outcomes: The error of each reply, or None for a success.
    """

    def __init__(self, leader, remote_groups=(), cursor=None, *, is_count=False):
        self.sent, self.outcomes, self.suspected, self.is_readable = {}, [], [], True
        replicas = SimpleNamespace(
            engine=leader.engine,
            indexes=leader.indexes,
            groups=leader.groups,
            wall_ms=0,
            corrupt_replicas=SimpleNamespace(suspect=self.suspected.append),
        )
        parts = QueryParts(
            SimpleNamespace(raft_group_of=[GROUP, *remote_groups], shift=0),
            replicas,
            SimpleNamespace(confirm_scan=self._confirm_scan, time_of_read=lambda *_: 0 if self.is_readable else None),
            SimpleNamespace(send_to_leader=self._send_to_leader),
            SimpleNamespace(complete_scan=lambda scan, error, out: self.outcomes.append(error)),
            lambda feature: True,
        )
        self.call, options = SimpleNamespace(fields=None), SimpleNamespace(deadline_ms=1000, stale=False)
        scan = ScanRequest(self.call, KEYSPACE.name, options, BY_RANK.prefix, cursor=cursor)
        RunningQuery(parts, scan, IndexQuery(BY_RANK.id, is_count=is_count), KEYSPACE, 0.0).start(0.0, Effects())

    def _confirm_scan(self, group_ids, deadline_ms, on_confirmed, now, out):
        self._on_confirmed = on_confirmed
        return [each for each in group_ids if each == GROUP]

    def _send_to_leader(self, request, on_response, now, out):
        self.sent[request.group] = request, on_response

    def confirm(self):
        self._on_confirmed({GROUP: ReadIndex(0, 0, 0.0)}, 0.0, Effects())

    def respond(self, group_id, result):
        self.sent[group_id][1]([result], 1, 0.0, Effects())


def cursor_of_a_count(leader, positions):
    """Return the cursor of a count whose groups have stopped at ``positions``. The local group asks its leader."""
    query = Query(leader, REMOTE_GROUPS, is_count=True)
    query.is_readable = False
    for group_id in REMOTE_GROUPS:
        query.respond(group_id, (1, [positions[group_id]]))
    query.confirm()
    query.respond(GROUP, (1, [positions[GROUP]]))
    return query.call.fields["cursor"]


def test_record_is_omitted_from_its_expiry_time_on():
    leader = indexed()
    leader.write(KEY, ranked(9), expires_at_ms=5000)
    leader.apply()
    assert [leader.keys(4999), leader.keys(5000)] == [[b"t/c", b"t/b", b"t/a"], [b"t/c", b"t/b"]]


def test_empty_record_in_the_place_of_a_deleted_entry_is_no_row():
    leader = indexed()
    leader.write(HEAD + b"t/b", None)
    leader.apply()
    (index,) = leader.listed()
    assert b"" in dict(leader.engine.scan(*index.entry_range)).values()
    assert leader.keys() == [b"t/c", b"t/a"]


def test_replica_that_has_lost_data_since_its_confirmation_is_not_read():
    query = Query(indexed())
    query.is_readable = False
    query.confirm()
    assert (query.outcomes, [*query.sent]) == ([], [GROUP])


def test_corrupt_replica_is_reported_and_its_leader_serves_the_query():
    leader = indexed()
    query = Query(leader)
    with leader.unreadable(KEY):
        query.confirm()
    assert (query.outcomes, [*query.sent], query.suspected) == ([], [GROUP], [GROUP])


def test_entry_without_a_record_counts_as_corruption():
    leader = indexed()
    leader.engine.purge([HEAD + b"t/b"])
    query = Query(leader)
    query.confirm()
    assert (query.outcomes, query.suspected) == ([], [GROUP])


def test_page_ends_before_the_first_record_that_was_not_read(monkeypatch):
    monkeypatch.setattr(engine_reads, "GET_BYTES", 1)
    leader, cursor, pages = indexed(), None, []
    for _ in range(3):
        query = Query(leader, cursor=cursor)
        query.confirm()
        pages.append(query.call.fields["keys"])
        cursor = query.call.fields["cursor"]
    assert (pages, cursor) == ([[b"t/c"], [b"t/b"], [b"t/a"]], None)


def test_query_gets_one_reply_although_several_groups_fail():
    query, error = Query(indexed(), REMOTE_GROUPS), NoQuorum("no quorum")
    for group_id in REMOTE_GROUPS:
        query.respond(group_id, error)
    query.confirm()
    assert query.outcomes == [error]


def test_count_continues_if_all_its_groups_have_stopped_early():
    leader, positions = indexed(), {1: b"\3a", 2: b"\3b", GROUP: b"\3c"}
    query = Query(leader, REMOTE_GROUPS, cursor_of_a_count(leader, positions), is_count=True)
    assert {group_id: request.low for group_id, (request, _) in query.sent.items()} == {1: b"\3a\0", 2: b"\3b\0"}


@pytest.mark.parametrize("items", [[], [b"\0\7\3a"]], ids=["no group", "unknown group"])
def test_cursor_of_a_count_must_name_groups_of_its_query(items):
    leader = indexed()
    fingerprint = cursor_of_a_count(leader, dict.fromkeys([GROUP, *REMOTE_GROUPS], b"\3a"))[:_FINGERPRINT_BYTES]
    with pytest.raises(BadRequest, match="cursor belongs to another query"):
        Query(leader, REMOTE_GROUPS, fingerprint + pack_full_column(items), is_count=True)
