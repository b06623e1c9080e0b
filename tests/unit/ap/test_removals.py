"""A purged record that returns from another node never makes this node issue a dot twice."""

import pytest

from kvbus_modes.ap.versions.removals import note_removed, note_stored
from kvbus_modes.ap.versions.siblings import EpochLease, merge, read
from tests.unit.ap.versions import put

ME, OTHER = 1, 2
RUN = 1 << 40
"""The epochs of one run of a node share the bits from this one on."""


def lease_of(server, run=1):
    return EpochLease(server, run * RUN, (run + 1) * RUN - 1)


def first_version(lease, has_sibling):
    record, _ = put(None, lease)
    return merge(record, put(None, lease_of(OTHER))[0]) if has_sibling else record


@pytest.mark.parametrize("has_sibling", [False, True])
@pytest.mark.parametrize("local", ["nothing", "version of another node"])
@pytest.mark.parametrize("history", ["first epoch", "later epoch", "before a restart", "after a restart"])
def test_write_on_a_returned_record_survives_the_old_tombstone(history, local, has_sibling):
    lease = lease_of(ME)
    if history == "later epoch":
        lease.mint()
    old = first_version(lease, has_sibling)
    tombstone, _ = put(put(old, lease, None)[0], lease, None, value=None)
    if "restart" in history:
        floor, lease = lease.floor, lease_of(ME, run=2)
        lease.saved_floor = floor
    if history == "before a restart":
        lease.floor, lease.saved_floor = lease.saved_floor, None
    note_removed(lease, [tombstone])
    # After a clean restart, the node resumes its saved lease once its peers have confirmed its history.
    lease.floor = lease.saved_floor or lease.floor
    current = None if local == "nothing" else put(None, lease_of(OTHER, run=3))[0]
    note_stored(lease, [old], [current])
    new, _ = put(merge(old, current or old), lease, None, value=b"new")
    assert read(merge(new, tombstone), 0)[0] == [b"new"]


@pytest.mark.parametrize("has_sibling", [False, True])
@pytest.mark.parametrize("incoming", ["of another node", "of an earlier lease", "already stored"])
def test_lease_outlives_a_record_that_cannot_have_been_purged_from_it(incoming, has_sibling):
    """Each new lease adds an entry to the context of every key that is written afterwards."""
    lease = lease_of(ME)
    earlier = first_version(lease, has_sibling)
    lease.end()
    floor, stored = lease.floor, first_version(lease, has_sibling)
    note_removed(lease, [put(None, lease, value=None)[0]])
    other = lease_of(OTHER)
    other.next_epoch = floor
    record, current = {
        "of another node": (first_version(other, has_sibling), None),
        "of an earlier lease": (earlier, None),
        "already stored": (stored, stored),
    }[incoming]
    note_stored(lease, [record], [current])
    assert lease.floor == floor
