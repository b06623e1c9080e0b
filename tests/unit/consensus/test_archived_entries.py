"""A leader sends trimmed entries from the archive only under their own indexes and terms."""

import pytest

from kvbus.consensus.messages import Output
from tests.unit.consensus.stepped_replica import GROUP, Replica

TERMS = (1, 1, 2, 3, 3, 4, 5)
TRIMMED = 4


class Archive:
    """The entries from ``first`` on. Like the real archive, it may return entries that are still in the log."""

    def __init__(self, first, is_readable=True):
        self._first, self._is_readable = first, is_readable

    def first_index(self, group):
        return self._first

    def term(self, group, index):
        return (0, *TERMS)[index] if self._is_readable and index >= self._first - 1 else None

    def read(self, group, first):
        terms = TERMS[first - 1 :] if self._is_readable and first >= self._first else ()
        return terms, [b"%d" % term for term in terms]


@pytest.fixture
def leader_with(monkeypatch):
    def create(archive):
        monkeypatch.setattr("kvbus.consensus.log.archive_of", lambda storage: archive)
        replica = Replica(log=TERMS)
        replica.group.log.save_hard_state(TERMS[-1], 0)
        replica.leader_state()
        replica.engine.raft_log.apply(GROUP, TRIMMED, [], [])
        replica.group.log.trim(TRIMMED)
        return replica.group.leader_state

    return create


def output_for(leader, next_index):
    follower, output = leader.progress[1], Output()
    follower.match_index, follower.next_index, follower.is_probing = next_index - 1, next_index, False
    leader.send_append(GROUP, 1, TRIMMED, output)
    return output


@pytest.mark.parametrize("first_archived", [None, 1, 3])
def test_follower_gets_the_entries_that_follow_its_own_or_else_a_snapshot(leader_with, first_archived):
    for next_index in range(1, len(TERMS) + 1):
        leader = leader_with(first_archived and Archive(first_archived))
        output = output_for(leader, next_index)
        if next_index < (first_archived or TRIMMED + 1):
            assert (output.messages, list(output.needs_snapshot)) == ([], [(GROUP, 1)])
            continue
        ((_, _, message, _),) = output.messages
        _, previous_index, previous_term, terms, entries, _ = message
        expected = TERMS[next_index - 1 : TRIMMED] or (*TERMS[next_index - 1 :], leader.term)
        assert (previous_index, previous_term, terms) == (next_index - 1, (0, *TERMS)[next_index - 1], expected)
        assert entries == tuple(b"" if term == leader.term else b"%d" % term for term in expected)
        assert leader.progress[1].next_index == next_index + len(expected)


def test_nothing_is_sent_after_an_entry_whose_term_cannot_be_read(leader_with):
    assert output_for(leader_with(Archive(1, is_readable=False)), 3).messages == []
