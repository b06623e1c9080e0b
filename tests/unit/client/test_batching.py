"""How the client state machine batches operations and routes the batches."""

from typing import cast

from kvbus.client.api.operation import Operation
from kvbus.client.api.options import NO_OPTIONS, RequestParams
from kvbus.client.machine.batching import FRAME_BYTES, FRAME_KEYS
from kvbus.client.machine.node_selection import LinkState
from kvbus.client.machine.state_machine import ClientMachine
from kvbus.client.replies import PutReply
from kvbus.errors import error_from_map
from tests.machine_steps import (
    A,
    B,
    C,
    QuietMachine,
    answer,
    body,
    direct,
    get,
    greeted,
    introduced,
    keys_of,
    put,
    refuse,
    sent,
    topology,
    up,
)


def at_home(node_offset: int) -> ClientMachine:
    """Return a machine that knows the topology and starts with that replica."""
    return introduced(node_offset=node_offset)


def without_b(node_offset: int) -> ClientMachine:
    """Return the machine of ``at_home`` with its link to B down."""
    machine = at_home(node_offset)
    machine.link_changed(B, LinkState.DOWN, 0.0)
    return machine


def test_one_operation_travels_as_a_single_frame() -> None:
    (send,) = sent(introduced(), put(b"k", b"v", b"c"))
    assert body(send) == {"id": send.request_id, "op": "put", "key": b"k", "value": b"v", "ctx": b"c"}


def test_operations_of_one_turn_share_a_frame() -> None:
    machine = introduced()
    operations = [put(b"a", b"1"), put(b"b", b"2", b"c")]
    (send,) = sent(machine, *operations)
    expected = {"op": "mput", "keys": [b"a", b"b"], "values": [b"1", b"2"], "ctxs": [None, b"c"]}
    assert body(send) == {"id": send.request_id, **expected}
    answer(machine, send, ctxs=[b"x", b"y"], errors=[], degraded=True, acks=1)
    assert [operation.outcome for operation in operations] == [PutReply(b"x", True, 1), PutReply(b"y", True, 1)]


def test_gets_puts_and_deletes_each_share_a_frame_of_their_own() -> None:
    delete = Operation("delete", RequestParams("default", 5000, NO_OPTIONS), b"c", None, b"ctx")
    sends = sent(
        introduced(),
        get(b"a"),
        put(b"e"),
        get(b"b"),
        put(b"f"),
        delete,
        Operation("delete", RequestParams("default", 5000, NO_OPTIONS), b"d"),
    )
    assert [body(send)["op"] for send in sends] == ["mget", "mput", "mdelete"]
    assert body(sends[2])["ctxs"] == [b"ctx", None]


def test_other_options_and_keyspaces_do_not_share_a_frame() -> None:
    weak = Operation("put", RequestParams("default", 5000, (("w", 1),)), b"b", b"v")
    other = Operation("put", RequestParams("ledger", 5000, NO_OPTIONS), b"c", b"v")
    bodies = [body(send) for send in sent(introduced(), put(b"a"), weak, other, put(b"d", deadline_ms=100))]
    assert [(fields.get("w"), fields.get("ks"), fields.get("deadline_ms")) for fields in bodies] == [
        (None, None, None), (1, None, None), (None, "ledger", None), (None, None, 100),
    ]  # fmt: skip


def test_a_frame_has_at_most_256_operations_and_about_a_mebibyte() -> None:
    counts = [len(cast("list[bytes]", body(send)["keys"])) for send in sent(
        introduced(), *(get(b"%d" % number) for number in range(2 * FRAME_KEYS + 2))
    )]  # fmt: skip
    assert counts == [256, 256, 2]
    big = [put(b"%d" % number, bytes(10_000)) for number in range(200)]
    assert all(len(send.body) < FRAME_BYTES + 20_000 for send in sent(introduced(), *big))


def test_submit_signals_a_full_frame_for_each_replica_set() -> None:
    for owners, groups in (([(0, 1, 2)], 1), ([(0, 1), (1, 2)], 2)):
        machine = introduced(owners)
        submitted = [machine.submit(get(b"%d" % number)) for number in range(groups * FRAME_KEYS)]
        assert submitted == [False] * (groups * FRAME_KEYS - 1) + [True]
        machine.flush(0.0)
        assert not machine.submit(get(b"next"))
    stuck = QuietMachine([A], routing="direct")
    for number in range(FRAME_KEYS):
        told_at_last = stuck.submit(get(b"%d" % number))
    assert told_at_last
    assert stuck.flush(0.0) == []
    assert not any(stuck.submit(get(b"%d" % number)) for number in range(FRAME_KEYS))


def test_batches_respect_the_nodes_limit() -> None:
    machine = QuietMachine([A])
    machine.link_changed(A, LinkState.CONNECTED, 0.0)
    greeted(machine, A, limits={"batch_keys": 2})
    machine.flush(0.0)
    assert len(sent(machine, *(get(b"%d" % number) for number in range(5)))) == 3


def test_packing_can_be_switched_off() -> None:
    bodies = [body(send) for send in sent(introduced(packing=False), put(b"a"), put(b"b"), get(b"c"))]
    assert [fields["op"] for fields in bodies] == ["put", "put", "get"]


def test_the_first_turn_asks_for_the_topology_without_waiting_for_it() -> None:
    machine = QuietMachine([A])
    up(machine, A)
    assert sorted(str(body(send)["op"]) for send in sent(machine, put(b"k"))) == ["put", "topology"]


def test_each_replica_set_gets_its_own_frame_at_one_of_its_replicas() -> None:
    machine = introduced([(0, 1), (2, 1)])
    first, second = keys_of(0, 2, 3), keys_of(1, 2, 3)
    for _ in range(4):
        sends = sent(machine, *(get(key) for pair in zip(first, second, strict=True) for key in pair))
        assert [body(send)["keys"] for send in sends] == [first, second]
        assert sends[0].address in (A, B)
        assert sends[1].address in (B, C)


def test_partitions_with_the_same_replicas_in_another_order_share_a_frame() -> None:
    machine = introduced([(0, 1, 2), (2, 1, 0)])
    assert len(sent(machine, *(get(key) for key in keys_of(0, 2, 2) + keys_of(1, 2, 2)))) == 1


def test_a_client_stays_with_one_replica_and_clients_are_spread_over_them() -> None:
    used = [{sent(machine, put(b"%d" % n))[0].address for n in range(6)} for machine in map(at_home, range(3))]
    assert sorted(used, key=sorted) == [{A}, {B}, {C}]


def test_a_node_that_is_down_is_not_asked() -> None:
    machine = introduced()
    machine.link_changed(B, LinkState.DOWN, 0.0)
    assert B not in {sent(each, get(b"k"))[-1].address for each in [machine, *map(without_b, range(3))]}


def test_when_no_replica_is_up_any_node_is_asked() -> None:
    machine = introduced([(1, 2)])
    machine.link_changed(B, LinkState.DOWN, 0.0)
    machine.link_changed(C, LinkState.DOWN, 0.0)
    assert [send.address for send in sent(machine, get(b"k"))] == [A]


def test_direct_routing_takes_the_first_address_and_asks_for_no_topology() -> None:
    machine = direct(A, B)
    assert [(send.address, body(send)["op"]) for send in sent(machine, get(b"k"))] == [(A, "get")]
    machine.link_changed(A, LinkState.DOWN, 0.0)
    assert [send.address for send in sent(machine, get(b"k"))][-1] == B


def test_direct_routing_waits_while_the_first_address_is_still_tried() -> None:
    machine = QuietMachine([A, B], routing="direct")
    up(machine, B)
    assert sent(machine, get(b"k")) == []
    machine.link_changed(A, LinkState.DOWN, 0.0)
    assert [send.address for send in machine.flush(0.0)] == [B]


def test_machine_connects_to_all_addresses_in_the_topology() -> None:
    machine = introduced()
    assert list(machine.links.nodes) == [A, B, C]
    machine.link_changed(B, LinkState.DOWN, 2.0)
    sent(machine, get(b"k"), now=2.0)
    assert list(machine.links.nodes) == [A, B, C]


def test_an_unusable_topology_changes_nothing() -> None:
    machine = QuietMachine([A])
    up(machine, A)
    (asked,) = machine.flush(0.0)
    answer(machine, asked, **{**topology([(0, 9)])})
    assert list(machine.links.nodes) == [A]
    assert [send.address for send in sent(machine, get(b"k"))] == [A]


def test_stale_epoch_refreshes_the_topology_and_retries_elsewhere() -> None:
    machine = introduced()
    operation = get(b"k")
    (send,) = sent(machine, operation, now=2.0)
    refuse(machine, send, error_from_map({"code": "stale_epoch", "definite": True}), 2.0)
    again = machine.flush(2.0)
    assert sorted(str(body(other)["op"]) for other in again) == ["get", "topology"]
    assert all(other.address != send.address for other in again)
