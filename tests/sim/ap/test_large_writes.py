"""Writes that exceed the frame size limit are split into several frames, which are acknowledged separately."""

from kvbus.core.request import ClientOrigin
from kvbus.core.tick import Tick
from kvbus.ports.mode import Limits
from kvbus.wire.cbor import dumps
from kvbus.wire.client_requests import RequestParser, ServedKeyspace
from kvbus.wire.peer_frames import unpack_head
from kvbus_modes.ap.coordinator.dispatch import OPERATIONS
from kvbus_modes.ap.frames import WRITE
from tests.sim.support.bench import Bench
from tests.sim.support.copies import store, version

MIB = 1 << 20


def test_batch_larger_than_a_frame_is_stored_on_all_replicas() -> None:
    world = Bench(3)
    keys = [b"%d" % number for number in range(40)]
    for node in range(3):
        store(world, node, {key: version(bytes(MIB)) for key in keys})
    sizes: list[int] = []

    def tap(way: tuple[int, int], frames: list[bytes]) -> None:
        sizes.extend(len(frame) for frame in frames if unpack_head(frame).kind == WRITE)

    world.network.tap = tap
    reply = world.ask(0, "mput", keys=keys, values=[b"small"] * 40, ctxs=[b""] * 40, w=3)
    assert reply["ok"]
    assert not reply["errors"]
    assert sum(sizes) > 80 * MIB
    assert max(sizes) <= 9 * MIB
    for key in keys:
        assert sorted(map(len, world.ask(1, "get", key=key, r=3)["values"])) == [5, MIB]


def test_key_written_twice_in_a_large_tick_counts_once_in_memtable_bytes() -> None:
    world = Bench(3)
    keys = [b"%d" % number for number in range(10)]
    for node in range(3):
        store(world, node, {key: version(bytes(MIB)) for key in keys})

    def fill(tick: Tick) -> None:
        request_parser = RequestParser({"default": ServedKeyspace("ap", "ctx", OPERATIONS)}, Limits())
        for number in range(2):
            body = {"id": number, "op": "mput", "keys": keys, "values": [b"%d" % number] * 10, "ctxs": [b""] * 10}
            request_parser.add(ClientOrigin(b"client", False), dumps(body))
        request_parser.drain_into(tick)

    world.deliver(0, fill)
    world.time.run(0.1)
    engine = world.engines[0]
    held = sum(len(key) + len(record) for key, record in engine.scan(b"", b"\xff" * 8))
    assert engine.stats()["memtable_bytes"] == held
