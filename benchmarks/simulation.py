"""``python -m benchmarks.simulation``: measure the speed of the simulator.

The simulation runs five AP nodes without faults on one CPU core. Each node has a client that issues 20 operations per
second: gets, read-modify-write puts and blind puts. The benchmark prints the median and the best number of virtual
seconds per real second.
"""

from __future__ import annotations

from argparse import ArgumentParser
from random import Random
from statistics import median
from time import perf_counter

from kvbus.sim.world import World
from kvbus.testing.recorder import Recorder
from kvbus.torture.campaign import prepare
from kvbus.torture.checks.ledger import Ledger
from kvbus.torture.workloads.script import Runner
from kvbus.torture.workloads.sets import SetClient, SetSettings

ROUNDS = 7
NODES, SECONDS = 5, 20.0
RATE = 20.0


def measure_speed(seed: int) -> tuple[float, float]:
    """Simulate one cluster, and return its speed and the operations per node per virtual second."""
    world, recorder = World(NODES, seed=seed, partitions=4), Recorder()
    world.settle()
    ledger, habits = Ledger(), SetSettings(keys=8, quorum=2)
    for number, name in enumerate(world.names):
        rng = Random(seed * NODES + number)
        shopper = SetClient(number, name, rng, world.timeline, recorder, ledger, habits)
        Runner(world.timeline, world.open_shell(name, beside=name), shopper.work(SECONDS, RATE))
    started_at = perf_counter()
    world.timeline.run(SECONDS)
    return SECONDS / (perf_counter() - started_at), len(recorder.history().operations) / SECONDS / NODES


def main() -> None:
    """Run the benchmark and print the results."""
    ArgumentParser(prog="python -m benchmarks.simulation", description=__doc__).parse_args()
    prepare()
    speeds: list[float] = []
    for seed in range(ROUNDS):
        speed, rate = measure_speed(seed)
        speeds.append(speed)
        print(f"seed {seed}: {speed:5.1f} virtual seconds per second, {rate:.1f} operations per node per second")
    print(f"median {median(speeds):.1f}, best {max(speeds):.1f}")


if __name__ == "__main__":
    main()
