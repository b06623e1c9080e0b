"""``python -m tests.sim.support.queue_seeds FIRST LAST`` runs a queue under faults of nodes and workers.

The wall clock of each client is wrong by up to an hour. Each job's transaction must take effect exactly once, unless
the job is set aside. No job may start before its delay, its backoff or another worker's lease has ended.
"""

import asyncio
import logging
import sys
import time
from collections import Counter
from contextlib import closing, suppress
from contextvars import ContextVar
from functools import partial
from random import Random
from unittest.mock import patch
from uuid import UUID

from kvbus import AsyncClient, ClientError, LeaseLost
from kvbus.core.keyspace import Keyspace
from kvbus.sim.clock import true_time_ms
from kvbus.testing.harness.simulated import SimulatedCluster
from kvbus.testing.harness.virtual_time import offer_to_loops

JOBS, WORKERS = 20, 5
LEASE_SECONDS, DEADLINE_SECONDS, FIRST_BACKOFF_SECONDS = 5, 1.5, 1
LIMIT_SECONDS = 120
# Nodes read the time in whole milliseconds.
TOLERANCE_SECONDS = 0.002
clock_error = ContextVar("clock_error", default=0)


def always_raises(number):
    return number % 10 == 2


class Run:
    def __init__(self, cluster, seed):
        self.cluster, self.rng, self.counts = cluster, Random(seed), Counter()
        self.not_before, self.early, self.has_faults, self.frozen = {}, [], True, 0

    def open(self):
        """Open a client whose task has its own wrong clock."""
        clock_error.set(self.rng.choice([-3600, -20, 20, 3600]))
        url = self.cluster.url(self.rng.choice([None, *self.cluster.names]))
        retries = self.rng.random() < 0.5
        client = AsyncClient.from_url(url, deadline_ms=int(DEADLINE_SECONDS * 1000), retry_writes=retries)
        return client, client.queue("job/", int, lease_ms=LEASE_SECONDS * 1000, max_attempts=3)

    async def produce(self, numbers):
        def order(t, number, delay_ms):
            queue.within(t).put(number, delay_ms=delay_ms)
            t.put(f"order/{{{number % 5}}}{number}", "1")

        client, queue = self.open()
        async with client:
            for number in numbers:
                delay_ms = self.rng.choice([0, 0, 700, 3000])
                self.not_before[number] = self.cluster.now() + delay_ms / 1000
                await self.repeat(client, partial(order, number=number, delay_ms=delay_ms), id=UUID(int=number))
                await asyncio.sleep(self.rng.uniform(0, 0.4))

    async def repeat(self, client, function, **options):
        while True:
            with suppress(ClientError):
                return await client.transact(function, **options)
            self.counts["repeated transactions"] += 1
            await asyncio.sleep(0.3)

    async def work(self):
        """Run a worker, and start a new one after each crash."""
        while True:
            client, queue = self.open()
            async with client:
                async for job in queue.consume():
                    if not await self.run_job(client, job):
                        break

    async def run_job(self, client, job):
        """Return whether the worker survives the job."""

        def finish(t):
            t.put(f"effect/{{{job.tag}}}{job.value}/{self.rng.getrandbits(64)}", "1")
            job.ack(t)

        now = self.cluster.now()
        if now < self.not_before[job.value] - TOLERANCE_SECONDS:
            self.early.append(job.value)
        # The lease has begun at most one request before the job started.
        self.not_before[job.value] = now + LEASE_SECONDS - DEADLINE_SECONDS
        fate = self.rng.choices(["works", "crashes", "freezes", "is slow"], [14, 1, 1, 1])[0]
        fate = "raises" if always_raises(job.value) else fate if self.has_faults else "works"
        self.counts[f"a worker {fate}"] += 1
        if fate == "freezes":
            self.frozen += 1
            await asyncio.sleep(LEASE_SECONDS + self.rng.uniform(-0.1, 1.5))
            try:
                await self.repeat(client, finish)
            except LeaseLost:
                self.counts["lost leases"] += 1
            self.frozen -= 1
        elif fate != "crashes":
            async with job:
                if fate == "raises":
                    self.not_before[job.value] = now + FIRST_BACKOFF_SECONDS
                    raise ValueError("this job always fails")
                await asyncio.sleep(self.rng.uniform(1.6, LEASE_SECONDS + 1) if fate == "is slow" else 0.05)
                await self.repeat(client, finish)
        return fate != "crashes"

    async def inject_faults(self):
        """The methods of the cluster that wait would block the event loop, so none of them is used."""
        cluster, rng = self.cluster, self.rng
        for _ in range(2):
            await asyncio.sleep(rng.uniform(0.3, 1.2))
            cluster.lose_next_reply()
            await asyncio.sleep(rng.uniform(0, 0.3))
            name, *others = rng.sample(cluster.names, 3)
            self.counts[f"a node {(kind := rng.choice(['is killed', 'loses power', 'is isolated', 'hangs']))}"] += 1
            if kind in ("is killed", "loses power"):
                (cluster.kill if kind == "is killed" else cluster.world.lose_power)(name)
                end = partial(cluster.start, name)
            else:
                end = (cluster.hang(name) if kind == "hangs" else cluster.partition(f"{name}|{','.join(others)}")).end
            await asyncio.sleep(rng.uniform(0.5, 2.5))
            end()
        self.has_faults = False

    async def run(self):
        async with asyncio.timeout(LIMIT_SECONDS), self.cluster.async_client() as client:
            queue = client.queue("job/", int)
            await queue.stats()
            async with asyncio.TaskGroup() as tasks:
                workers = [tasks.create_task(self.work()) for _ in range(WORKERS)]
                producers = [tasks.create_task(self.produce(range(first, JOBS, 2))) for first in range(2)]
                await self.inject_faults()
                await asyncio.wait(producers)
                # A frozen worker must get the chance to repeat a job's effect.
                while self.frozen or await self.has_jobs(client):
                    await asyncio.sleep(1)
                for worker in workers:
                    worker.cancel()
            effects = [int(entry.key.split(b"}")[1].split(b"/")[0]) async for entry in client.scan("effect/")]
            return effects, [job.value async for job in queue.failed()]

    async def has_jobs(self, client):
        with suppress(ClientError):
            return any([b'"due_ms":null' not in each.values[0] async for each in client.scan("job/", with_values=True)])
        return True


def run_seed(seed):
    """Check one seed, and return the counts of its events."""
    keyspaces = {"default": Keyspace(name="default", mode="cp", placement="tags")}
    with closing(SimulatedCluster(3, keyspaces, seed=seed)) as cluster:
        run, timeline = Run(cluster, seed), cluster.world.timeline
        with (
            offer_to_loops(lambda: cluster.virtual_time),
            patch.object(time, "time", lambda: true_time_ms(timeline) / 1000 + clock_error.get()),
        ):
            effects, failed = asyncio.run(run.run())
    assert run.early == [], f"seed {seed}: jobs have started early"
    assert sorted(effects + failed) == [*range(JOBS)], f"seed {seed}: a job was lost or has taken effect twice"
    good = [number for number in range(JOBS) if not always_raises(number)]
    return run.counts + Counter({"good jobs": len(good), "effects": len(effects), "set aside": len(failed)})


def main():
    logging.disable()
    counts = sum(map(run_seed, range(int(sys.argv[1]), int(sys.argv[2]) + 1)), Counter())
    print(dict(sorted(counts.items())), f"in {time.process_time():.0f} s of CPU time")
    sys.exit(counts["effects"] < 0.99 * counts["good jobs"])


if __name__ == "__main__":
    main()
