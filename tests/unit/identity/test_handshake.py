"""The peer handshake, which decides whether a node may open a link."""

from dataclasses import replace
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvbus.core.topology.changes import add_member, force_remove_members
from kvbus.core.types import NodeIndex
from kvbus.errors import PeerProtocolError
from kvbus.identity.handshake import Handshake, KnownPeer
from kvbus.wire.cbor import dumps
from kvbus.wire.hello import Hello, decode_hello, decode_welcome, encode_welcome
from kvbus.wire.peer_frames import HELLO, PEER_PROTOCOL_VERSION
from tests.unit.identity.greetings import OWN, topology

PEER = replace(OWN, name="n2", node_id="id2", incarnation=5)
MEMBERS = {"n1": NodeIndex(0), "n2": NodeIndex(1)}


def handshake(**known: KnownPeer) -> Handshake:
    return Handshake(OWN, MEMBERS, known, joined=True)


def test_a_member_is_accepted_and_remembered() -> None:
    shake = handshake()
    assert shake.check_hello(PEER) is None
    assert shake.known_peers == {"n2": KnownPeer("id2", 5, PEER.features)}
    assert shake.member("n2") == 1


@pytest.mark.parametrize(
    ("change", "reason"),
    [({"version": PEER_PROTOCOL_VERSION + 1}, "upgrade"), ({"agreement": "b"}, "equal on all nodes"),
     ({"cluster": "d"}, "[cluster] name"), ({"name": "n3"}, "initial_members"),
     ({"name": "n1"}, "initial_members"), ({"to": "n3"}, "this is n1, not n3"),
     ({"node_id": "id9"}, "data directory since"), ({"incarnation": 4}, "stop the older one")],
)  # fmt: skip
def test_rejection_names_the_fix_and_records_nothing(change: dict[str, object], reason: str) -> None:
    shake = handshake(n2=KnownPeer("id2", 5))
    refused = shake.check_hello(decode_hello(bytes([HELLO]) + dumps({**_fields(PEER), **change})))
    assert refused is not None
    assert reason in refused.reason
    assert refused.fences is (not change.keys().isdisjoint(("node_id", "incarnation", "agreement")))
    assert shake.known_peers == {"n2": KnownPeer("id2", 5)}


def test_two_clusters_with_the_same_name_reject_and_forget_each_other() -> None:
    ours = handshake(n2=KnownPeer("id2", 5))
    theirs = replace(PEER, node_id="id9", incarnation=6)
    refused = ours.check_hello(replace(theirs, to="n1", knows="id8"))
    assert refused is not None
    assert "another cluster" in refused.reason
    assert not refused.fences
    assert ours.known_peers == {"n2": KnownPeer("id2", 5)}
    # A member with a new directory either does not know this node yet or knows its current identity.
    assert ours.check_hello(replace(theirs, to="n1")) is None
    assert handshake(n2=KnownPeer("id2", 5)).check_hello(replace(theirs, to="n1", knows="id1")) is None


def test_same_incarnation_may_reconnect_and_a_later_one_replaces_it() -> None:
    shake = handshake(n2=KnownPeer("id2", 5))
    assert shake.check_hello(PEER) is None
    assert shake.check_hello(replace(PEER, incarnation=6)) is None
    assert shake.check_hello(PEER) is not None


def test_member_with_a_replaced_directory_is_notified_on_every_hello() -> None:
    shake = handshake(n2=KnownPeer("id2", 5))
    new = replace(PEER, node_id="id9", incarnation=6, joined=False)
    for hello in (new, new, replace(new, joined=True)):
        assert shake.check_hello(hello) is None
        assert shake.needs_rebuild(hello)
    later = replace(new, incarnation=7, joined=True)
    assert shake.check_hello(later) is None
    assert not shake.needs_rebuild(later)


def test_new_directory_too_soon_after_the_last_start_is_refused() -> None:
    refused = handshake(n2=KnownPeer("id2", 5)).check_hello(replace(PEER, node_id="id9", incarnation=4, joined=False))
    assert refused is not None
    assert "restarts by itself" in refused.reason


def test_unknown_member_is_new_but_must_rebuild_if_killed_before_joining() -> None:
    shake = handshake()
    new = replace(PEER, joined=False)
    assert shake.check_hello(new) is None
    assert not shake.needs_rebuild(new)
    again = replace(new, incarnation=6)
    assert shake.check_hello(again) is None
    assert shake.needs_rebuild(again)


MEETINGS = [
    meetings for count in (1, 2, 3) for meetings in product(product(("hello", "welcome"), (False, True)), repeat=count)
]


@pytest.mark.parametrize("replaces_directory", [False, True])
@pytest.mark.parametrize("restarts_between", [False, True])
def test_restart_before_joining_needs_no_rebuild_only_if_the_member_cannot_have_responded(
    replaces_directory, restarts_between
):
    for meetings in MEETINGS:
        shake = handshake(n2=KnownPeer("id0", 4)) if replaces_directory else handshake()
        for number, (message, joined) in enumerate(meetings):
            hello = replace(PEER, incarnation=5 + number * restarts_between, joined=joined)
            assert getattr(shake, f"check_{message}")(hello) is None
        again = replace(PEER, incarnation=9, joined=False)
        assert shake.check_hello(again) is None
        may_have_responded = replaces_directory or set(meetings) != {("welcome", False)}
        assert shake.needs_rebuild(again) == may_have_responded, meetings


def test_each_peer_verdict_on_the_local_directory_is_reported_once() -> None:
    shake = Handshake(OWN, MEMBERS, {}, joined=False)

    def needs_save(must_rebuild):
        shake.has_unsaved_state = False
        shake.handle_welcome(must_rebuild)
        return shake.has_unsaved_state

    assert [needs_save(must_rebuild) for must_rebuild in (False, False, True, True, False)] == [
        True,
        False,
        True,
        False,
        False,
    ]
    assert (shake.local_hello.joined, shake.is_rebuilding) == (True, True)


def _fields(hello: Hello) -> dict[str, object]:
    return {name: getattr(hello, name) for name in Hello.__slots__}


def test_welcome_identifies_its_sender() -> None:
    for must_rebuild in (False, True):
        assert decode_welcome(encode_welcome(OWN, must_rebuild=must_rebuild)) == (must_rebuild, OWN)


def test_another_cluster_with_other_keyspaces_is_refused_at_any_epoch_and_fences_nobody() -> None:
    own = replace(OWN, cluster_agreement="same", keyspaces={"a": "ap"})
    current = topology("n1", "n2")
    current.update(current.state.next())
    ours = Handshake(own, MEMBERS, {"n2": KnownPeer("id2", 5)}, joined=True, topology=current)
    theirs = replace(own, name="n2", node_id="id9", knows="id8", incarnation=6, agreement="b", keyspaces={"b": "ap"})
    for epoch in (1, 2, 3):
        refused = ours.check_hello(replace(theirs, epoch=epoch))
        assert refused is not None
        assert (refused.fences, refused.fences_receiver) == (False, False)


def test_hellos_round_trip() -> None:
    assert decode_hello(PEER.encode()) == PEER


@pytest.mark.parametrize("name", Hello.__slots__)
@pytest.mark.parametrize("value", [None, -1, 1.5, b"x", [], True])
def test_a_field_of_another_type_is_rejected(name: str, value: object) -> None:
    if name in ("joined", "is_unchanged") and value is True:
        value = 1
    if name in ("former_ids", "features") and value == []:
        value = [1]
    if name == "adopting_starts" and value == []:
        value = ["1"]
    if name in ("position", "knows_position") and value is None:
        value = [1, 2, -3]
    with pytest.raises(PeerProtocolError, match=name):
        decode_hello(bytes([HELLO]) + dumps({**_fields(PEER), name: value}))


@given(st.binary(max_size=60))
def test_arbitrary_bytes_are_rejected(data: bytes) -> None:
    for frame in (data, bytes([HELLO]) + data):
        with pytest.raises(PeerProtocolError):
            decode_hello(frame)


def test_departed_member_is_fenced_and_notified_regardless_of_its_topology() -> None:
    known = topology("n1", "n2", "n3")
    known.update(force_remove_members(known.state, "n2"))
    shake = Handshake(OWN, known.index, {}, joined=True, topology=known)
    refused = shake.check_hello(PEER)
    assert refused is not None
    assert (refused.fences, refused.has_left) == (True, True)
    assert "start it empty and with [cluster] join" in refused.reason


def test_member_from_a_newer_topology_is_asked_to_wait_and_then_accepted() -> None:
    known = topology("n1", "n2")
    shake = Handshake(OWN, known.index, {}, joined=True, topology=known)
    newcomer = replace(PEER, name="n3", epoch=2)
    refused = shake.check_hello(newcomer)
    assert refused is not None
    assert not refused.fences
    assert "has not received yet" in refused.reason
    known.update(add_member(known.state, replace(known.members[0], name="n3"), "v3"))
    shake.topology_changed()
    assert shake.check_hello(newcomer) is None
    assert shake.local_hello.epoch == 2


def test_new_member_with_a_reused_name_is_not_mistaken_for_the_old_one() -> None:
    known = topology("n1", "n2", "n3")
    shake = Handshake(OWN, known.index, {"n2": KnownPeer("id2", 5)}, joined=True, topology=known)
    known.update(force_remove_members(known.state, "n2"))
    known.update(add_member(known.state, replace(known.members[0], name="n2"), "v2"))
    shake.topology_changed()
    assert shake.known_peers == {}
    assert shake.check_hello(replace(PEER, node_id="id9", incarnation=1, epoch=3)) is None


@pytest.mark.parametrize("epoch", [1, 2])
def test_unknown_node_that_remembers_another_directory_here_is_foreign(epoch: int) -> None:
    leftover = replace(PEER, name="n3", epoch=epoch, knows="id8")
    refused = handshake().check_hello(leftover)
    assert refused.is_foreign
    assert "empty" not in refused.reason
    # The receiver may instead be a restored backup, or a member whose directory was emptied.
    assert not handshake().check_hello(replace(leftover, former_ids=("id1",))).is_foreign
    assert not Handshake(OWN, MEMBERS, {}, joined=False).check_hello(leftover).is_foreign
    assert not Handshake(replace(OWN, former_ids=("id8",)), MEMBERS, {}, joined=True).check_hello(leftover).is_foreign


def test_another_cluster_name_is_foreign_unless_the_receiver_is_new() -> None:
    hello = replace(PEER, cluster="d")
    assert handshake().check_hello(hello).is_foreign
    assert not Handshake(OWN, MEMBERS, {}, joined=False).check_hello(hello).is_foreign
