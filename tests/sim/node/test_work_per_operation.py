"""A lone put or get costs a bounded amount of work in the three nodes, and idle components do none of it.

The work is counted in calls of Python functions, which depend little on the version of Python.
"""

import gc
import sys
from collections import Counter
from math import inf
from statistics import median_low
from types import SimpleNamespace

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.core.tick import Effects, Tick
from kvbus.node.group_commit import GroupCommit
from kvbus.node.machine import Node
from kvbus.wire.client_replies import encode_reply
from kvbus.wire.client_requests import RequestParser
from kvbus.wire.peer_frames import pack_head
from kvbus_modes.ap.frames import NO_FAILURES, WRITE_ACK
from tests.sim.support.worlds import settled_world

pytestmark = pytest.mark.tier("nightly")


# The entry points of the code that a real node shares with a simulated one.
ENTRY_POINTS = {
    function.__code__
    for function in (
        Node.step, RequestParser.add, RequestParser.drain_into, encode_reply,
        GroupCommit.report, GroupCommit.has_result, GroupCommit.begin,
    )
}  # fmt: skip


def calls_during(action):
    """Run ``action``, and count the calls below the entry points by file. The simulated disk is not counted."""
    calls, counted = Counter(), set()

    def profile(frame, event, _):
        code = frame.f_code
        is_simulator = "/kvbus/sim/" in code.co_filename
        if event == "return":
            counted.discard(frame)
        elif event == "call" and (code in ENTRY_POINTS or frame.f_back in counted) and not is_simulator:
            counted.add(frame)
            calls[code.co_filename] += 1

    previous = sys.getprofile()
    # A garbage collection would add the calls of unrelated finalizers and callbacks.
    gc.disable()
    sys.setprofile(profile)
    try:
        action()
    finally:
        sys.setprofile(previous)
        gc.enable()
    return calls


def typical_calls(op):
    """Return the calls of the median operation, which no periodic job has interrupted."""
    world = settled_world(
        3, keyspaces={"default": Keyspace(name="default", n=3, r=2, w=2)}, repair_seconds=600, run_seconds=3
    )
    client = world.client("n1")
    for _ in range(2):
        client.put(b"key", b"value")

    def operate():
        if op == "put":
            client.put(b"key", b"value")
        else:
            assert client.get(b"key").value == b"value"
        world.timeline.run(0.002)

    samples = [calls_during(operate) for _ in range(9)]
    total = median_low(calls.total() for calls in samples)
    return next(calls for calls in samples if calls.total() == total)


@pytest.mark.parametrize(("op", "max_calls"), [("put", 370), ("get", 160)])
def test_lone_operation_makes_few_calls_and_visits_no_idle_component(op, max_calls):
    calls = typical_calls(op)
    assert max_calls // 2 < calls.total() <= max_calls
    idle = ("/node/watch/", "/node/backup/", "/cluster/membership", "/cluster/gossip", "/ap/repair/", "corrupt_records")
    assert [path for path in calls if any(part in path for part in idle)] == []


def test_coordinator_has_no_step_for_its_fsync_unless_that_can_meet_the_quorum():
    world = settled_world(3, repair_seconds=600, run_seconds=3)
    node, client, ticks = world.processes["n1"].node, world.client("n1"), []
    client.put(b"key", b"value")
    world.timeline.run(0.1)
    step = node.step
    node.step = lambda tick, out: (ticks.append(tick.replace()), step(tick, out))

    def steps_for_fsyncs(w):
        ticks.clear()
        for _ in range(10):
            client.put(b"key", b"value", w=w)
            world.timeline.run(0.01)
        return sum(tick.persisted is not None and not (tick.frames or tick.has_events()) for tick in ticks)

    assert steps_for_fsyncs(w=2) < 5 < steps_for_fsyncs(w=1)


def test_node_with_a_third_party_mode_reuses_no_tick():
    node = settled_world(3).processes["n1"].node
    node.modes["other"] = node.modes["ap"]
    node._update_routes()
    assert node.ticks.next(1.0, 1000) is not node.ticks.next(2.0, 2000)


def test_idle_mode_is_skipped_and_keeps_its_timer():
    keyspaces = {"default": Keyspace(name="default", n=3, r=2, w=2), "cp": Keyspace(name="cp", mode="cp", n=3)}
    world = settled_world(3, keyspaces=keyspaces, repair_seconds=600, run_seconds=3)
    node = world.processes["n1"].node
    now, wall_ms = world.processes["n1"].clock.read()
    due_at, steps = now + 1e-6, []

    def step_idle_mode(tick, out):
        steps.append(tick.now)
        out.wake(due_at)

    def step_with_ap_frame(at):
        tick, out = Tick(at, wall_ms), Effects()
        tick.frames.append((1, pack_head(WRITE_ACK, space=0, batch=1, epoch=1) + NO_FAILURES))
        node.step(tick, out)
        return out

    node.modes["cp"] = SimpleNamespace(step=step_idle_mode)
    node.step(Tick(now, wall_ms), Effects())
    assert step_with_ap_frame(now).wake_at == due_at
    assert steps == [now]
    step_with_ap_frame(due_at)
    assert steps == [now, due_at]


def forget_timers(node):
    node._control_at = inf


def forget_the_start(node):
    node._admission.is_starting, node._is_in_transition = True, False


def forget_a_rebuild(node):
    node._readiness.is_rebuilding, node._has_observers = True, False


@pytest.mark.parametrize(
    ("forget", "stage"), [(forget_timers, "control"), (forget_the_start, "control"), (forget_a_rebuild, "observers")]
)
def test_simulator_detects_a_skipped_stage_that_had_work(forget, stage):
    world = settled_world(3)
    node, client = world.processes["n1"].node, world.client("n1")
    step = node.step
    node.step = lambda tick, out: (step(tick, out), forget(node))

    def write_for_three_seconds():
        for _ in range(100):
            client.put(b"key", b"value")
            world.timeline.run(0.03)

    with pytest.raises(AssertionError, match=f"the {stage} .* skipped"):
        write_for_three_seconds()
