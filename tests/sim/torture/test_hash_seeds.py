"""A seed reproduces its run in any process: nothing depends on Python's randomized hashing of strings and bytes."""

import os
import sys

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.torture.nemesis import draw_plan
from kvbus.torture.run import run_plan
from kvbus.torture.workloads.watcher import Watcher
from tests.programs import output_of
from tests.sim.support.worlds import settled_world
from tests.tidy.tree import CHECKOUT

pytestmark = pytest.mark.tier("nightly")


class TracedWatcher(Watcher):
    """A watcher that adds the order of its events to the trace."""

    def _apply_changes(self, state):
        for change in state.pending:
            self._world.trace.reply(change.key)
        super()._apply_changes(state)


def missed_deletes():
    """Delete many keys while the node that serves a watch is down, and return the trace hash."""
    world = settled_world(
        3, seed=1, partitions=4, raft_groups=1, keyspaces={"default": Keyspace(name="default", mode="cp")}
    )
    keys = [b"key-%d" % number for number in range(20)]
    with world.client().pipeline() as batch:
        for key in keys:
            batch.put(key, b"value")
    watcher = TracedWatcher(world, "cp")
    world.timeline.run(1)
    # The watch follows the leader, and notices only after some seconds that a paused node does not respond.
    leader = world.name_of(world.processes["n1"].node.modes["cp"].leaders()[0])
    world.pause(leader)
    world.timeline.run(2)
    with world.client(next(name for name in world.names if name != leader)).pipeline() as batch:
        for key in keys:
            batch.delete(key)
    world.kill(leader)
    verdict = watcher.verdict()
    assert (verdict.ok, verdict.judged) == (True, 2 * len(keys))
    return world.trace.hexdigest()


def print_trace_hashes():
    print(missed_deletes())
    for mode in ("ap", "cp"):
        print(run_plan(draw_plan(9003, mode=mode, nodes=5, seconds=3.0, theme=None)).trace_hash)


def trace_hashes(hash_seed):
    path = os.pathsep.join(entry for entry in (str(CHECKOUT), *sys.path) if entry)
    code = "from tests.sim.torture.test_hash_seeds import print_trace_hashes; print_trace_hashes()"
    environment = {**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": path}
    return output_of(sys.executable, "-c", code, env=environment).split()


def test_runs_with_watches_are_identical_under_two_hash_seeds():
    first = trace_hashes("1")
    assert len(set(first)) == 3
    assert trace_hashes("2") == first
