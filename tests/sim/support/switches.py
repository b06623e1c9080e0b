"""Mode switches of a simulated keyspace, one step at a time."""

from math import inf
from random import Random

from kvbus.core.keyspace import Keyspace
from kvbus.switch.procedure import ModeSwitch, SwitchOptions
from kvbus.torture.swarm.switching import InterruptibleDriver
from tests.sim.support.rebalancing import wait_for
from tests.sim.support.worlds import settled_world

VALUES = {b"key-%d" % number: b"value-%d" % number for number in range(50)}
OTHER = {"ap": "cp", "cp": "ap"}


def cluster(mode, nodes=3, *, partitions=4, values=VALUES, **settings):
    keyspaces = {"default": Keyspace(name="default", mode=mode, **settings)}
    world = settled_world(nodes, seed=1, partitions=partitions, keyspaces=keyspaces, run_seconds=3)
    with world.client() as client:
        client.put_many(values, raise_on_error=True)
    return world


def served(world, name=None):
    return world.processes[name or world.members()[0]].node.keyspaces["default"]


class Command:
    """A running switch. ``at`` maps the name of a step to a function that is called once, before that step."""

    def __init__(self, world, at=None, run_id="run", **options):
        self.world, self.driver, self.results = world, InterruptibleDriver(world, Random(1)), []
        self.phases, pending, current = {}, dict(at or {}), served(world)
        self.driver.before_step = lambda name: pending.pop(name, lambda command: None)(self)
        options = SwitchOptions(
            run_id=run_id, keyspace="default", generation=current.generation, mode=OTHER[current.mode], **options
        )
        switch = ModeSwitch(options, lambda phase, done, total: self.phases.update({phase: world.timeline.now}))
        self.driver.run(switch.run(), self.results.append)

    def die(self):
        self.driver.resume_at = inf

    def stall(self, seconds):
        self.driver.resume_at = self.world.timeline.now + seconds

    def finish(self):
        wait_for(self.world, lambda: bool(self.results))
        if self.results[0] is not None:
            raise self.results[0]
        return self


def switch(world, at=None, **options):
    return Command(world, at, **options).finish()
