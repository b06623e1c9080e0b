"""Random sequences of the manual's procedures, none of which exceeds what the cluster tolerates.

Each sequence must finish unattended, keep every acknowledged write and report no loss. To run a range of seeds, use
``python -m tests.sim.support.routine_procedures FIRST LAST``.
"""

import logging
import sys
from dataclasses import replace
from itertools import count
from random import Random

from kvbus.sim.world import STORAGE
from tests.sim.support.operated_cluster import OperatedCluster
from tests.sim.support.worlds import founding_disk

# Each layout has the nodes and the replication factor. The usual ones appear several times.
_LAYOUTS = [
    (1, 1), (1, 3), (1, 3), (2, 1), (2, 2), (2, 3), (3, 1), (3, 2), (3, 3), (3, 3), (3, 3), (4, 3), (5, 3), (6, 3),
    ("east=2,west=2,north=witness", 4), ("east=1,west=1,north=witness", 2),
]  # fmt: skip
_MODES = [{"default": "ap"}, {"default": "cp"}, {"default": "ap", "bank": "cp"}]
_PROCEDURES_PER_SEED = 6
_MAX_NODES_BEFORE_GROWTH = 5


class Routine(OperatedCluster):
    """The methods named ``do_*`` are the procedures. One returns False if it does not apply to the cluster."""

    def __init__(self, seed):
        self._rng = rng = Random(seed)
        (layout, replicas), modes = rng.choice(_LAYOUTS), rng.choice(_MODES)
        self._sync, copysets = rng.choice(["batch", "batch", "interval"]), rng.random() < 0.5
        engine, storage = rng.choice(["lsm", "lsm", "memory"]), replace(STORAGE, sync=self._sync)
        super().__init__(layout, modes, replicas, seed, copysets=copysets, storage=storage, repair_seconds=10)
        self.steps = [f"{layout} x{replicas} {list(modes.values())} {self._sync} {engine} copysets={copysets}"]
        self._numbers, self._was_restored = count(10), False
        self.world._config = replace(self.world._config, engine=engine)
        for process in self.world.processes.values():
            process.kill()
            process.disk, process.config = founding_disk(), replace(process.config, engine=engine)

    def operate(self):
        """Start the cluster, and check it after each of a few procedures."""
        self._first_start()
        self._check()
        names, done = [name for name in dir(self) if name.startswith("do_")], 0
        while done < _PROCEDURES_PER_SEED:
            name = self._rng.choice(names)
            self.steps.append(name.removeprefix("do_"))
            if getattr(self, name)() is False:
                self.steps.pop()
            else:
                done += 1
                self._check()

    def _check(self):
        self.await_ready()
        # A ready cluster may still be moving a Raft group to its preferred leader.
        assert any(not self.write() or self.run(3) for _ in range(4)), "writes fail"
        for name in self.written:
            assert any((seen := self.read(name)) == (0, 0) or self.run(3) for _ in range(3)), f"{name} lacks {seen}"
        assert not self.alarms(), f"a false alarm: {self.alarms()}"
        assert self._was_restored or not self.report.epoch, "a loss was recorded"

    def _pause(self):
        self.run(self._rng.choice([0, 0.3, 1, 4]))

    def _shuffled(self):
        members = self.world.members()
        return self._rng.sample(members, len(members))

    def _has_redundancy(self):
        return min(map(len, self.world.topology.owners)) > 1

    def _data_node(self):
        return next(name for name in self._shuffled() if name not in self.witnesses)

    def _start_all(self):
        for name in self._shuffled():
            self.world.start(name)
            self._pause()

    def _first_start(self):
        for name in self._shuffled():
            self._pause()
            self.world.start(name)
        if self._rng.random() < 0.3:
            self.steps.append("scale_up at once")
            self.do_scale_up()

    def _replace_disk(self, name):
        founders = {member.name for member in self.world.topology.state.founders} & {*self.up()} - {name}
        self._rng.choice([self.stop, self.world.kill])(name)
        self._pause()
        if name not in self.witnesses and (not founders or self._rng.random() < 0.3):
            self.run(0.2)
            self.world.skip_directory_wait()
            self.world.join(name)
        else:
            self.start_empty(name)
        self.await_ready([name])

    def do_replace_disks(self):
        if not self._has_redundancy():
            return False
        for name in self._shuffled():
            self._replace_disk(name)
        return True

    def do_replace_beside_dead(self):
        """Replace the disks of the members that share no partition with a member that is down."""
        dead, topology = self._data_node(), self.world.topology
        sharing = {node for row in topology.raft_voters if topology.index[dead] in row for node in row}
        others = [name for name in self._shuffled() if topology.index[name] not in sharing and name != dead]
        if not (self._has_redundancy() and others and len(self.world.members()) >= 5):
            return False
        self.world.kill(dead)
        for name in others:
            self._replace_disk(name)
        self.world.start(dead)
        return True

    def do_rolling_restart(self):
        for name in self._shuffled():
            self.stop(name)
            self._pause()
            self.world.start(name)
            self.await_ready([name])

    def _stop_and_copy(self, name):
        self.stop(name)
        self.world.processes[name].disk.stamped = f"copy{self.world.timeline.now}"

    def do_rolling_copy(self):
        for name in self._shuffled():
            self._stop_and_copy(name)
            self.world.start(name)
            self.await_ready([name])

    def do_cold_copy(self):
        for name in self._shuffled():
            self._stop_and_copy(name)
        self._start_all()

    def do_power_failure(self):
        # With sync = "interval", only the writes that have been synced are promised.
        self.run(0 if self._sync == "batch" else 3)
        for name in self._shuffled():
            self.world.lose_power(name)
        self._start_all()

    def _begin_scale_up(self):
        if len(self.world.members()) > _MAX_NODES_BEFORE_GROWTH:
            return False
        for _ in range(self._rng.choice([1, 2, 3])):
            self.world.join(f"n{next(self._numbers)}")
            self.run(self._rng.choice([0, 0.5]))
        return True

    def do_scale_up(self):
        if has_begun := self._begin_scale_up():
            self.await_rebalance()
        return has_begun

    def do_scale_up_and(self):
        """Run another procedure during the rebalance."""
        if not self._begin_scale_up():
            return False
        self.wait(lambda: not self.world.pending_admin_commands)
        self._pause()
        other = self._rng.choice([self.do_add_cp, self.do_rolling_restart, self.do_power_failure])
        self.steps[-1] += other.__name__.removeprefix("do")
        other()
        self.await_rebalance()
        return True

    def do_scale_down(self):
        name = self._data_node()
        if self.admin("leave", name=name):
            return False
        self.await_rebalance()
        self.run(1)
        self.world.kill(name)
        return True

    def do_force_remove(self):
        if not self._has_redundancy() or len(self.world.members()) < 3:
            return False
        name, force = self._data_node(), self._rng.random() < 0.3
        self.steps[-1] += " --force" * force
        self.world.kill(name)
        self._pause()
        if self.admin("leave", name=name, lost=True, force=force):
            self.steps[-1] += " (refused)"
            self.world.start(name)
        self.await_rebalance()
        return True

    def do_raise_replicas(self):
        if self.witnesses or self.world.topology.replicas >= 3:
            return False
        for name in self.written:
            if self.world.keyspace(name).mode == "ap":
                self.admin("keyspace", name=name, r="quorum", w="quorum")
        if self.admin("replicas", replicas=3):
            return False
        self.await_rebalance()
        return True

    def do_add_cp(self):
        name = f"ks{next(self._numbers)}"
        if len(self.written) > 2 or self.admin("keyspace", name=name, mode="cp"):
            return False
        self.written[name] = []
        return True

    def do_drop(self):
        name = list(self.written)[-1]
        if name == "default" or self.admin("drop_keyspace", name=name):
            return False
        del self.written[name]
        return True

    def do_switch(self):
        assert (error := self.switch(self._rng.choice(list(self.written)))) is None, f"the switch has failed: {error}"

    def do_roll_one_back(self):
        if not self._has_redundancy():
            return False
        name = self._shuffled()[0]
        image = self.world.take_image(name)
        self.write()
        self.run(4)
        self.mount(name, image)
        return True

    def do_restore_all(self):
        """Take the snapshots at different times. Only the writes from before the first one must survive."""
        self.run(3)
        kept, images = {name: list(keys) for name, keys in self.written.items()}, {}
        for name in self._shuffled():
            images[name] = self.world.take_image(name)
            self.write()
            self._pause()
        self.written, token, self._was_restored = kept, f"token{next(self._numbers)}", True
        for name, image in images.items():
            self.world.kill(name)
            self.world.processes[name].disk = image
            self.world.adopt(name, token)
        self.world.skip_directory_wait()
        self._start_all()


def failure_of(seed):
    """Run one seed. Return its failure and its steps, or an empty string."""
    routine = Routine(seed)
    try:
        routine.operate()
    except AssertionError as error:
        return f"{error} after: {'; '.join(routine.steps)}"
    return ""


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    first, last = map(int, sys.argv[1:])
    has_failed = False
    for seed in range(first, last + 1):
        failure = failure_of(seed)
        print(seed, failure or "passed", flush=True)
        has_failed |= bool(failure)
    sys.exit(has_failed)
