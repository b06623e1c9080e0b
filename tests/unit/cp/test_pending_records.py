"""A leader evaluates a write on the records that its current log produces."""

from kvbus.consensus.messages import AppendEntries
from kvbus_modes.cp.raft.entries import REVISION_BYTES, change_of
from kvbus_modes.cp.raft.receipts import ReceiptKeys
from kvbus_modes.cp.requests.proposals import ProposalBuilder
from tests.unit.consensus.stepped_replica import leader_with_commit


def put(value):
    return change_of({b"key": (value, 0)}, 0).encode()


def test_reelected_leader_does_not_see_its_entries_that_were_overwritten():
    replica, term = leader_with_commit()
    builder = ProposalBuilder(replica.engine, ReceiptKeys(1), limits_of=None)

    def pending_value():
        return builder.pending_records(replica.group).get_records([b"key"])[0][REVISION_BYTES:]

    replica.propose(put(b"overwritten"))
    assert pending_value() == b"overwritten"
    replica.hear(1, AppendEntries(term + 1, 1, term, (term + 1,), (put(b"kept"),), 1))
    replica.commit()
    replica.leader_state()
    assert pending_value() == b"kept"
