"""Each rule of the peer handshake, as a table of cases. The receiver is n1, and the sender is n2 unless it says so."""

from dataclasses import replace

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.core.lineage import lineage_of, translate_id
from kvbus.core.topology.changes import add_member, force_remove_members
from kvbus.core.topology.features import REQUIRED
from kvbus.core.types import Position
from kvbus.identity.handshake import MAX_INCARNATIONS_AHEAD, Handshake, KnownPeer, Refusal
from kvbus.identity.rollback_detector import RollbackDetector
from tests.unit.identity.greetings import OWN, topology

OWN_ID, PEER_ID, OTHER_ID, STRANGE_ID = (digit * 32 for digit in "1289")
LINEAGE = lineage_of("monday")
LOCAL = replace(OWN, node_id=OWN_ID, incarnation=10)
PEER = replace(OWN, name="n2", node_id=PEER_ID, incarnation=1000, knows=OWN_ID)
EARLIER_START, THIS_START, PEERS_START = Position(9, 90, 40), Position(10, 100, 50), Position(1000, 7, 3)


def receiver(*, local=None, document=None, removed=(), known=True, seen=PEERS_START, joined=True, **options):
    """Return the handshake of n1, whose log ends at LSN 50. By default, n1 has met n2 before."""
    members = topology("n1", "n2", "n3")
    members.update(replace(members.state, **document or {}))
    for name in removed:
        members.update(force_remove_members(members.state, name))
    rollbacks = RollbackDetector([EARLIER_START, THIS_START], {"n2": seen} if seen else {}, lambda: 50)
    peers = {"n2": KnownPeer(PEER_ID, 1000, PEER.features)} if known else {}
    hello = replace(LOCAL, **local or {})
    shake = Handshake(hello, members.index, peers, joined=joined, topology=members, rollbacks=rollbacks, **options)
    shake.topology = members
    return shake


def assert_outcome(shake, hello, expected, **options):
    """Check a hello. ``expected`` is None, or a refusal whose reason is a part of the actual one."""
    known = dict(shake.known_peers)
    refusal = shake.check_hello(replace(PEER, **hello), **options)
    if expected is None:
        assert refusal is None
    else:
        assert refusal is not None
        assert expected.reason in refusal.reason
        assert refusal._replace(reason=expected.reason) == expected
        assert shake.known_peers == known


NO_DATA = Refusal("have no data", fences=True, fences_receiver=True)


@pytest.mark.parametrize(
    ("options", "hello", "expected"),
    [
        pytest.param({}, {}, NO_DATA, id="both are new"),
        pytest.param({"may_found": lambda: True}, {}, None, id="the operator allows it"),
        pytest.param({"joined": True}, {}, None, id="the receiver has data"),
        pytest.param({}, {"joined": True}, None, id="the sender has data"),
        pytest.param({"document": {"epoch": 2}}, {}, None, id="the receiver has a member's topology"),
        pytest.param({}, {"epoch": 2}, None, id="the sender has a member's topology"),
    ],
)
def test_nodes_without_data_found_no_cluster_by_themselves(options, hello, expected):
    shake = receiver(**{"known": False, "seen": None, "joined": False, **options})
    assert_outcome(shake, {"knows": "", "joined": False, **hello}, expected)


def in_lineage(node_id):
    return translate_id(node_id, "", LINEAGE)


# ── refusals ──

OTHER_COPY = Refusal("same token", is_foreign=True)
FOREIGN = Refusal("another cluster", is_foreign=True)
HAS_LEFT = Refusal("no longer a member", fences=True, has_left=True)
OUTDATED = Refusal("has not received yet", is_outdated=True)
NO_MEMBER = Refusal("not another member")


@pytest.mark.parametrize(
    ("own", "hello", "expected"),
    [
        ({}, {"node_id": in_lineage(PEER_ID), "knows": ""}, OTHER_COPY),
        ({"known": False}, {"node_id": STRANGE_ID, "knows": in_lineage(OWN_ID)}, OTHER_COPY),
        ({"local": {"former_ids": (OTHER_ID,)}}, {"former_ids": (in_lineage(OTHER_ID),)}, OTHER_COPY),
        ({"known": False, "joined": False}, {"knows": ""}, None),
    ],
)
def test_adopted_copy_is_kept_apart_from_its_original(own, hello, expected):
    assert_outcome(receiver(**own), {"lineage": LINEAGE, **hello}, expected)


LATE = Refusal("completed its adoption without", fences=True)


@pytest.mark.parametrize(
    ("own", "hello", "expected"),
    [
        ({}, {}, LATE),
        ({}, {"epoch": 1, "copy_of": 999}, LATE),
        ({"removed": ["n2"]}, {"adopting_starts": (PEERS_START.start_id,)}, LATE),
        ({"seen": None}, {}, Refusal("has yet to learn")),
        ({}, {"adopting_starts": (PEERS_START.start_id, 8)}, None),
        ({}, {"adopting_starts": ()}, None),
        ({}, {"joined": False}, None),
        ({}, {"epoch": 1}, None),
        ({"document": {"epoch": 2}}, {}, None),
    ],
)
def test_directory_that_missed_the_adoption_is_refused(own, hello, expected):
    shake = receiver(**{"local": {"lineage": LINEAGE}, "document": {"epoch": 3, "lineage": LINEAGE}, **own})
    assert_outcome(shake, {"lineage": LINEAGE, "epoch": 2, "adopting_starts": (8,), **hello}, expected)


@pytest.mark.parametrize(
    ("own", "hello", "expected"),
    [
        ({}, {}, FOREIGN),
        ({}, {"name": "n9"}, FOREIGN),
        ({"removed": ["n2"]}, {}, HAS_LEFT),
        ({"removed": ["n2"]}, {"epoch": 3}, FOREIGN),
        ({}, {"knows": ""}, None),
        ({}, {"former_ids": (PEER_ID,)}, None),
        ({"local": {"former_ids": (STRANGE_ID,)}}, {}, None),
        ({"known": False}, {}, None),
        ({"joined": False}, {"name": "n9"}, NO_MEMBER),
    ],
)
def test_node_that_shares_no_history_is_foreign(own, hello, expected):
    assert_outcome(receiver(**own), {"node_id": OTHER_ID, "incarnation": 1001, "knows": STRANGE_ID, **hello}, expected)


def test_diverged_node_accepts_nobody():
    shake = receiver(is_diverged=True, last_vote_epoch=lambda: 7)
    assert_outcome(shake, {}, Refusal("has diverged", is_diverged=True, last_vote_epoch=7))


CLONE = Refusal("already running", fences=True)
HAS_REPLACED = {"local": {"former_ids": (OTHER_ID,)}}


@pytest.mark.parametrize(
    ("own", "hello", "expected"),
    [
        ({}, {"incarnation": 1001}, CLONE),
        ({}, {"position": PEERS_START._replace(start_id=8)}, CLONE),
        ({}, {"incarnation": 1001, "node_id": OTHER_ID}, CLONE),
        (HAS_REPLACED, {"incarnation": 1001, "node_id": OTHER_ID}, CLONE._replace(has_left=True)),
        (HAS_REPLACED, {"incarnation": 1001, "node_id": OTHER_ID, "copy_of": 5}, CLONE),
        ({"local": {"former_ids": (PEER_ID,)}}, {"incarnation": 1001}, CLONE),
        ({"removed": ["n2"]}, {"incarnation": 1001}, HAS_LEFT),
        ({}, {"position": PEERS_START}, None),
        ({}, {}, None),
        ({"seen": None}, {"position": PEERS_START}, None),
        ({"known": False}, {"incarnation": 1001}, None),
    ],
)
def test_second_process_of_a_linked_member_is_refused(own, hello, expected):
    assert_outcome(receiver(**own), hello, expected, is_linked=True)


ADOPTED, ADOPTING = {"lineage": LINEAGE, "epoch": 3}, {"lineage": LINEAGE, "adopting_starts": (8,), "joined": False}


@pytest.mark.parametrize(
    ("own", "hello", "expected"),
    [
        ({}, {"name": "n9"}, NO_MEMBER),
        ({}, {"name": "n1"}, NO_MEMBER),
        ({}, {"name": "n9", "epoch": 2}, OUTDATED),
        ({"removed": ["n2"]}, {"epoch": 2}, HAS_LEFT),
        ({"removed": ["n2"]}, {"epoch": 3}, OUTDATED),
        ({}, {"epoch": 2}, None),
        # A document from before an adoption is older than any document after it, whatever their epochs.
        ({"local": {"lineage": LINEAGE}, "document": {"epoch": 9}}, {"name": "n9", **ADOPTED}, OUTDATED),
        ({"local": {"lineage": LINEAGE}, "document": ADOPTED}, {"name": "n9", "epoch": 9, **ADOPTING}, NO_MEMBER),
        # A new directory has no lineage yet, so only the epochs count.
        ({"local": {"lineage": LINEAGE}, "document": {"epoch": 2}}, {"name": "n9", "epoch": 2}, NO_MEMBER),
        ({"local": {"lineage": LINEAGE}, "document": ADOPTED}, {"name": "n9", "epoch": 4}, OUTDATED),
    ],
)
def test_only_another_current_member_is_accepted(own, hello, expected):
    assert_outcome(receiver(**own), {"knows": "", "node_id": PEER_ID, **hello}, expected)


@pytest.mark.parametrize(
    ("names", "hello", "expected"),
    [
        (["n1"], {"epoch": 2}, Refusal("from before n2 joined", is_outdated=True, fences_receiver=True)),
        (["n1"], {"epoch": 2, "knows": ""}, OUTDATED),
        (["n1"], {"epoch": 1}, Refusal("from before n2 joined", is_outdated=True, fences_receiver=True)),
        (["n1"], {"epoch": 1, "knows": ""}, NO_MEMBER),
        (["n1", "n3"], {"epoch": 2}, OUTDATED),
    ],
)
def test_only_member_stops_serving_if_it_has_forgotten_a_join(names, hello, expected):
    members = topology(*names)
    assert_outcome(Handshake(LOCAL, members.index, {}, joined=True, topology=members), hello, expected)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        pytest.param("n4", Refusal("from before n4 joined", is_outdated=True, fences_receiver=True), id="unknown"),
        pytest.param("n2", OUTDATED, id="a force-removed member may be left over"),
    ],
)
def test_last_remaining_member_stops_serving_if_it_has_forgotten_a_join(name, expected):
    members = topology("n1", "n2")
    members.update(force_remove_members(members.state, "n2"))
    shake = Handshake(LOCAL, members.index, {}, joined=True, topology=members)
    assert_outcome(shake, {"name": name, "epoch": 9}, expected)


@pytest.mark.parametrize(
    ("own", "hello", "fences_sender", "fences_receiver"),
    [
        ({}, {"knows": ""}, True, True),
        ({"known": False}, {}, True, True),
        ({"known": False}, {"knows": ""}, False, False),
        ({}, {"knows": "", "node_id": OTHER_ID}, False, False),
        ({"joined": False}, {}, False, True),
        ({}, {"joined": False}, True, False),
    ],
)
def test_incompatible_node_is_fenced_only_by_a_member_that_it_has_met(own, hello, fences_sender, fences_receiver):
    conflict = Refusal("was configured with other", fences=fences_sender, fences_receiver=fences_receiver)
    assert_outcome(receiver(**own), {**hello, "agreement": "other", "cluster_agreement": "other"}, conflict)
    lacks_feature = Refusal("lacks (mode:other)", fences=fences_sender)
    assert_outcome(receiver(**own, document={"features": ("mode:other",)}), hello, lacks_feature)


@pytest.mark.parametrize("missing", REQUIRED)
def test_member_before_the_oldest_version_is_refused_with_its_upgrade_step(missing):
    hello = {"features": tuple(each for each in REQUIRED if each != missing), "agreement": "other"}
    assert_outcome(receiver(), hello, Refusal("upgrade every member to 0.12.0", fences=True, fences_receiver=True))


CP, AP = (Keyspace(name="orders", mode=mode) for mode in ("cp", "ap"))
CONFLICT = Refusal("[keyspaces.orders]", fences=True, fences_receiver=True)


@pytest.mark.parametrize(
    ("stored", "hello", "expected"),
    [
        (CP, {}, None),
        (CP, {"cluster_agreement": "other"}, CONFLICT._replace(reason="was configured with other")),
        (CP, {"keyspaces": {"orders": AP.layout}}, CONFLICT),
        # The sender has the newer topology, so its own check decides.
        (CP, {"keyspaces": {"orders": AP.layout}, "epoch": 3}, None),
        # A sender that has stored no topology would serve the keyspace of its file.
        (AP, {}, None),
        (AP, {"epoch": 1}, CONFLICT),
    ],
)
def test_member_that_lists_its_keyspaces_must_agree_on_the_cluster_and_on_each_keyspace(stored, hello, expected):
    file = {"cluster_agreement": "same", "keyspaces": {"orders": CP.layout}}
    shake = receiver(local=file, document={"epoch": 2, "keyspaces": (stored,)})
    assert_outcome(shake, {**file, "agreement": "other", "epoch": 2, **hello}, expected)


def test_member_with_all_features_in_use_is_accepted():
    assert_outcome(receiver(document={"features": REQUIRED}), {}, None)


WRONG_CLOCK = Refusal("clock is far behind", fences=True, min_incarnation=1000 + MAX_INCARNATIONS_AHEAD)
TOO_SOON = Refusal("too soon", fences=True)
SUPERSEDED = Refusal("another data directory since", fences=True)
NEW = {"node_id": OTHER_ID, "joined": False}
FAR_BEHIND = 999 - MAX_INCARNATIONS_AHEAD


@pytest.mark.parametrize(
    ("own", "hello", "expected"),
    [
        ({}, {"incarnation": 999}, Refusal("stop the older one", fences=True)),
        ({}, {"incarnation": 999, "copy_of": 5}, WRONG_CLOCK),
        ({}, {"incarnation": 1000, "copy_of": 5}, None),
        ({}, {**NEW, "incarnation": FAR_BEHIND}, WRONG_CLOCK),
        ({}, {**NEW, "incarnation": FAR_BEHIND + 1}, TOO_SOON),
        ({}, {**NEW, "incarnation": 1000}, TOO_SOON),
        ({}, {**NEW, "incarnation": 1001}, None),
        ({}, {"node_id": OTHER_ID, "incarnation": FAR_BEHIND}, SUPERSEDED),
        (HAS_REPLACED, {"node_id": OTHER_ID}, SUPERSEDED._replace(has_left=True)),
    ],
)
def test_member_that_could_reuse_version_numbers_is_refused(own, hello, expected):
    assert_outcome(receiver(**own), hello, expected)


# ── what a node learns about a peer ──


@pytest.mark.parametrize(
    ("hello", "must_rebuild"),
    [
        ({}, False),
        ({"node_id": OTHER_ID}, True),
        ({"joined": False}, True),
        ({"joined": False, "incarnation": 1000}, False),
        ({"copy_of": 999}, True),
        ({"copy_of": 1000}, False),
        ({"node_id": OTHER_ID, "rebuilt_in": 1000}, True),
        ({"node_id": OTHER_ID, "rebuilt_in": 1001}, False),
    ],
)
def test_peer_must_rebuild_if_it_lacks_data_of_a_start_that_this_node_has_seen(hello, must_rebuild):
    shake, hello = receiver(), replace(PEER, **{"incarnation": 1002, **hello})
    assert shake.check_hello(hello) is None
    assert shake.needs_rebuild(hello) is must_rebuild


def test_replaced_directory_is_remembered_and_its_position_is_forgotten():
    shake = receiver()
    shake.check_hello(
        replace(PEER, node_id=OTHER_ID, incarnation=1001, former_ids=(STRANGE_ID,), features=(*PEER.features, "a"))
    )
    assert shake.local_hello.former_ids == (STRANGE_ID, PEER_ID)
    assert (shake.features["n2"], shake.rollbacks.peers, shake.has_unsaved_state) == ((*PEER.features, "a"), {}, True)


def test_new_directory_takes_the_lineage_of_its_peers():
    shake = receiver(known=False, joined=False)
    assert shake.established_lineage() is None
    shake.check_hello(replace(PEER, lineage=LINEAGE, knows=""))
    assert shake.established_lineage() == LINEAGE
    assert receiver().established_lineage() == ""


def test_node_never_takes_another_lineage_from_a_peer():
    shake = receiver(local={"lineage": LINEAGE}, known=False)
    assert shake.check_hello(replace(PEER, lineage=lineage_of("tuesday"), knows="")) is None
    assert shake.lineage == LINEAGE


@pytest.mark.parametrize("seen", [None, PEERS_START._replace(start_id=6), PEERS_START])
def test_only_an_accepted_welcome_records_a_peers_position(seen):
    shake, position = receiver(seen=seen), PEERS_START._replace(lsn=9)
    shake.check_hello(replace(PEER, position=position))
    shake.check_welcome(replace(PEER, position=position, incarnation=999))
    assert shake.hello_to("n2").knows_position == seen
    shake.check_welcome(replace(PEER, position=position))
    assert shake.hello_to("n2").knows_position == position
    assert shake.has_unsaved_state is (seen != PEERS_START)


def test_position_of_a_peers_start_never_goes_back():
    shake = receiver()
    for position in (PEERS_START._replace(lsn=1), None):
        shake.check_welcome(replace(PEER, position=position))
    assert shake.hello_to("n2").knows_position == PEERS_START


def test_name_that_passes_to_a_new_member_loses_its_history():
    shake = receiver()
    members = shake.topology
    shake.topology_changed()
    assert (list(shake.known_peers), shake.has_unsaved_state) == (["n2"], False)
    members.update(add_member(force_remove_members(members.state, "n2"), members.members[1], "voter"))
    shake.topology_changed()
    assert (shake.known_peers, shake.features, shake.rollbacks.peers, shake.has_unsaved_state) == ({}, {}, {}, True)
    shake.check_hello(replace(PEER, node_id=OTHER_ID))
    shake.topology_changed()
    assert list(shake.known_peers) == ["n2"]


# ── what a node learns about itself ──

UNKNOWN_START, LATER_START = Position(9, 91, 0), Position(12, 120, 0)


@pytest.mark.parametrize(
    ("own", "hello", "rebuilds", "min_incarnation"),
    [
        ({}, {"knows_position": THIS_START}, False, 0),
        ({}, {"knows_position": THIS_START._replace(lsn=51)}, True, 11),
        ({}, {"knows_position": UNKNOWN_START}, True, 11),
        ({}, {"knows_position": LATER_START}, True, 13),
        ({}, {"knows_position": LATER_START, "knows": OTHER_ID, "former_ids": (OWN_ID,)}, True, 13),
        ({}, {"knows_position": LATER_START, "knows": OTHER_ID}, False, 0),
        # A copy that knows that it is one already has a new incarnation and a new voter id.
        ({"copy_of": 8}, {"knows_position": UNKNOWN_START}, True, 0),
        ({"copy_of": 8}, {"knows_position": THIS_START._replace(start_id=101)}, True, 11),
        # The peer has accepted a clone.
        ({}, {"knows_position": THIS_START, "knows_incarnation": 20}, False, 21),
        ({}, {"knows_position": THIS_START, "knows_incarnation": 10}, False, 0),
        ({}, {"knows_position": THIS_START, "knows_incarnation": 20, "knows": "", "former_ids": (OWN_ID,)}, False, 0),
    ],
)
def test_node_that_has_gone_back_in_time_rebuilds_and_accepts_nobody_until_it_restarts(
    own, hello, rebuilds, min_incarnation
):
    shake = receiver(local=own)
    assert_outcome(shake, hello, Refusal("is restarting") if min_incarnation else None)
    assert (shake.is_rebuilding, shake.min_incarnation) == (rebuilds, min_incarnation)
    assert shake.has_unsaved_state is bool(rebuilds or min_incarnation)
    assert len(shake.rollbacks.starts) == (1 if rebuilds else 2)
    if min_incarnation:
        assert shake.copy_of == LOCAL.incarnation
        assert_outcome(shake, {"name": "n3"}, Refusal("is restarting"))
        shake.mark_rebuilt()
        assert shake.is_rebuilding is rebuilds


def test_rollback_is_dated_by_the_time_at_which_the_peer_saw_the_lost_position():
    shake = receiver()
    shake.rollbacks.unchecked_since_ms = 1000
    shake.check_hello(replace(PEER, knows_position=UNKNOWN_START, knows_position_at_ms=2000))
    assert shake.rollbacks.restored_at_ms() == 2000


@pytest.mark.parametrize(
    ("joined", "hello", "min_incarnation"),
    [
        (False, {"knows_incarnation": 9}, 0),
        (False, {"knows_incarnation": 10}, 11),
        (False, {"knows_incarnation": 10 + MAX_INCARNATIONS_AHEAD}, 11 + MAX_INCARNATIONS_AHEAD),
        (False, {"knows_incarnation": 1000}, 1000 + MAX_INCARNATIONS_AHEAD),
        (False, {"knows_incarnation": 10, "knows": OWN_ID}, 0),
        (False, {"knows_incarnation": 10, "former_ids": (OWN_ID,)}, 0),
        (True, {"knows_incarnation": 10}, 0),
    ],
)
def test_new_directory_restarts_above_the_incarnation_of_its_predecessor(joined, hello, min_incarnation):
    shake = receiver(joined=joined)
    shake.check_hello(replace(PEER, **{"knows": OTHER_ID, **hello}))
    assert (shake.min_incarnation, shake.has_unsaved_state) == (min_incarnation, min_incarnation > 0)


@pytest.mark.parametrize(
    ("own", "required", "min_incarnation"),
    [({"joined": False}, 11, 11), ({"local": {"copy_of": 8}}, 11, 11), ({"joined": False}, 10, 0), ({}, 11, 0)],
)
def test_only_an_unaccepted_directory_takes_a_higher_incarnation_from_a_refusal(own, required, min_incarnation):
    shake = receiver(**own)
    shake.handle_min_incarnation(required)
    assert (shake.min_incarnation, shake.has_unsaved_state) == (min_incarnation, min_incarnation > 0)


@pytest.mark.parametrize(
    ("own", "hello", "must_join"),
    [
        ({}, {}, True),
        ({}, {"lineage": ""}, False),
        ({}, {"cluster_agreement": ""}, False),
        ({}, {"epoch": 1}, False),
        ({"document": {"epoch": 2}}, {}, False),
    ],
)
def test_new_directory_joins_an_adopted_cluster_whose_founders_its_file_does_not_list(own, hello, must_join):
    shake = receiver(known=False, joined=False, **own)
    hello = {"lineage": LINEAGE, "cluster_agreement": "other", "epoch": 3, "knows": "", **hello}
    assert_outcome(shake, hello, Refusal("in order to join") if must_join else None)


@pytest.mark.parametrize(
    ("local", "change", "rebuilds"),
    [
        ({"lineage": LINEAGE}, {"owners": ((0, 1),) * 4}, True),
        ({"lineage": LINEAGE}, {}, False),
        ({"lineage": LINEAGE, "rebuilt_in": LOCAL.incarnation}, {"owners": ((0, 1),) * 4}, False),
        ({}, {"owners": ((0, 1),) * 4}, False),
    ],
)
def test_adopted_image_is_rebuilt_if_data_has_moved_since_it_was_taken(local, change, rebuilds):
    shake = receiver(local=local)
    shake.topology.update(replace(shake.topology.state, epoch=5, lineage=shake.lineage, **change))
    shake.topology_changed()
    assert shake.is_rebuilding is rebuilds


@pytest.mark.parametrize(("met", "has_loss", "is_checked"), [(1, False, False), (2, False, True), (2, True, False)])
def test_start_stays_unchecked_until_all_members_have_confirmed_it(met, has_loss, is_checked):
    shake = receiver()
    shake.rollbacks.unchecked_since_ms = 123
    shake.rollbacks.loss = "evidence" if has_loss else ""
    for name in ("n2", "n3")[:met]:
        assert shake.check_hello(replace(PEER, name=name)) is None
    assert shake.rollbacks.unchecked_since_ms == (0 if is_checked else 123)


@pytest.mark.parametrize(
    ("epoch", "reports", "has_met"),
    [(1, [True, True], True), (1, [True], False), (1, [True, False], False), (2, [True, True], False)],
)
def test_founders_have_met_when_all_others_report_the_first_document_unchanged(epoch, reports, has_met):
    shake = receiver(document={"epoch": epoch})
    for name, is_unchanged in zip(("n2", "n3"), reports, strict=False):
        shake.check_hello(replace(PEER, name=name, is_unchanged=is_unchanged))
    assert shake.has_met_founders is has_met


def test_start_of_a_node_that_must_restart_stays_unchecked_when_the_last_unmet_member_leaves():
    shake = receiver()
    shake.rollbacks.unchecked_since_ms = 123
    shake.check_hello(PEER)
    shake.check_hello(replace(PEER, name="n3", knows_position=THIS_START, knows_incarnation=20))
    shake.topology.update(force_remove_members(shake.topology.state, "n3"))
    shake.topology_changed()
    assert (shake.must_restart, shake.rollbacks.unchecked_since_ms) == (True, 123)


@pytest.mark.parametrize(("lineage", "starts"), [("", (90, 100)), (LINEAGE, ())])
def test_node_lists_its_starts_until_its_adoption_is_complete(lineage, starts):
    """Without the list, its peers could not refuse a directory that has missed the adoption."""
    shake = receiver(local={"lineage": LINEAGE}, document={"epoch": 2, "lineage": lineage})
    assert shake.hello_to("n2").adopting_starts == starts


@pytest.mark.parametrize(("founders", "grows", "joined"), [(1, True, True), (1, False, False), (2, True, False)])
def test_only_a_sole_founder_belongs_to_its_cluster_before_a_peer_has_accepted_it(founders, grows, joined):
    members = topology(*("n1", "n2")[:founders])
    shake = Handshake(LOCAL, members.index, {}, joined=False, topology=members)
    stranger = shake.check_hello(replace(PEER, cluster="other"))
    assert stranger.is_foreign is (founders == 1)
    newcomer = replace(members.members[0], name="n3")
    members.update(add_member(members.state, newcomer, "voter") if grows else members.state.next())
    shake.topology_changed()
    assert shake.local_hello.joined is joined


def test_finished_rebuild_is_stored_and_is_not_repeated_for_the_same_start():
    shake = receiver()
    shake.handle_welcome(must_rebuild=True)
    shake.rollbacks.loss, shake.rollbacks.unchecked_since_ms, shake.has_unsaved_state = "evidence", 123, False
    assert shake.is_rebuilding
    shake.mark_rebuilt()
    shake.handle_welcome(must_rebuild=True)
    assert (shake.is_rebuilding, shake.local_hello.rebuilt_in) == (False, LOCAL.incarnation)
    assert (shake.rollbacks.loss, shake.rollbacks.unchecked_since_ms, shake.has_unsaved_state) == ("", 0, True)


@pytest.mark.parametrize(
    ("names", "epoch", "is_claim"), [(["n1"], 2, True), (["n1"], 1, False), (["n1", "n3"], 2, False)]
)
def test_only_a_cluster_that_may_have_grown_from_a_sole_member_claims_it(names, epoch, is_claim):
    members = topology(*names)
    shake = Handshake(LOCAL, members.index, {}, joined=True, topology=members)
    refusal = shake.check_hello(replace(PEER, knows=STRANGE_ID, epoch=epoch))
    assert (refusal.is_foreign, refusal.claims_receiver) == (True, is_claim)


@pytest.mark.parametrize(
    ("epoch", "is_rebuilding", "rejoined", "restarts"),
    [(1, True, "n1", True), (2, True, "n1", False), (1, False, "n1", False), (1, True, "n3", False)],
)
def test_only_an_emptied_founder_restarts_under_its_later_short_id(epoch, is_rebuilding, rejoined, restarts):
    shake = receiver(document={"epoch": epoch}, is_rebuilding=is_rebuilding)
    document = shake.topology.state
    member = document.entries[document.named(rejoined)].member
    shake.topology.update(add_member(force_remove_members(document, rejoined), member, "voter"))
    shake.topology_changed()
    assert shake.must_restart is restarts
