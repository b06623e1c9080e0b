"""A simulated cluster with the commands of an operator, and a record of its acknowledged writes."""

from functools import partial
from itertools import count, groupby
from random import Random

from kvbus.config.data_centres import Sites
from kvbus.core.keyspace import Keyspace
from kvbus.core.topology.replication_factor import document_needs_quorums
from kvbus.errors import ClientError
from kvbus.sim.disk import MemoryDisk
from kvbus.sim.world import World
from kvbus.switch.procedure import ModeSwitch, SwitchOptions
from kvbus.torture.swarm.switching import InterruptibleDriver
from tests.sim.support.switches import OTHER


class OperatedCluster:
    """``layout`` is a number of nodes, or the argument of ``cluster up --dcs``. ``modes`` has each keyspace's mode."""

    def __init__(self, layout, modes, replicas=3, seed=0, partitions=4, **options):
        sites = Sites.read(layout) if isinstance(layout, str) else None
        n = sum(sites.replicas.values()) if sites else replicas
        quorum = n // 2 + 1
        self.world = World(
            len(sites.dcs) if sites else layout, sites=sites, site_delay=0.002, replicas=replicas, seed=seed,
            keyspaces={name: Keyspace(name=name, mode=mode, n=n, r=quorum, w=quorum) for name, mode in modes.items()},
            partitions=partitions, raft_groups=partitions, grows=True, **options,
        )  # fmt: skip
        self.witnesses = set(sites.witnesses) if sites else set()
        self.run = self.world.timeline.run
        self.written = {name: [] for name in modes}
        self._key_numbers = count()

    def up(self):
        processes = self.world.processes
        return [name for name in self.world.members() if name in processes and processes[name].is_up]

    def node(self, name):
        return self.world.processes[name].node

    def wait(self, condition, seconds=60, step=0.25):
        """Poll ``condition`` as a script does, and return whether it has become true."""
        end = self.world.timeline.now + seconds
        while self.world.timeline.now < end:
            self.run(step)
            if condition():
                return True
        return False

    def unready(self, names=None):
        up, names = self.up(), names or self.world.members()
        reasons = {name: list(self.node(name).unready_reasons()) if name in up else ["down"] for name in names}
        return {name: each for name, each in reasons.items() if each}

    def await_ready(self, names=None):
        assert self.wait(lambda: not self.unready(names), 90), f"not ready: {self.unready(names)}"

    def await_rebalance(self):
        world = self.world
        has_ended = self.wait(
            lambda: not (world.pending_admin_commands or world.is_rebalancing() or world.leaving()), 150
        )
        assert has_ended, "the rebalance does not end"

    def admin(self, op, **fields):
        """Send a command, repeat it while it fails for a passing reason, and return its error or None."""
        for _ in range(4):
            client, replies = self.world.open_plain_client(self.up()[0]), []
            self.run(0.4)
            client.ask({"op": f"admin.{op}", "deadline_ms": 8000, **fields}, replies.append, patience=10)
            self.run(11, until=replies.__len__)
            error = replies[0].get("error") if replies and replies[0] else {"code": "no reply"}
            if error is None or error["code"] == "bad_request":
                break
        return error

    def stop(self, name):
        self.world.stop(name)
        self.wait(lambda: not self.world.processes[name].is_up, 20, 0.05)

    def start_empty(self, *names):
        """Start the nodes without their volumes, and return these volumes."""
        world = self.world
        for name in names:
            world.kill(name)
        volumes = {name: world.take_image(name) for name in names}
        world.skip_directory_wait()
        for name in names:
            if world.processes[name].config.join:
                self.run(0.2)
                world.join(name, via=next(iter(self.up()), ""))
            else:
                world.roll_back(name, MemoryDisk())
        return volumes

    def mount(self, name, volume):
        self.world.skip_directory_wait()
        self.world.roll_back(name, volume)

    def begin_switch(self, keyspace):
        """Begin to switch a keyspace's mode. Return the driver, and a list that receives the error or None."""
        current, results = self.world.keyspace(keyspace), []
        needs_quorums = current.mode == "cp" and document_needs_quorums(self.world.topology.state)
        quorums = {"r": "quorum", "w": "quorum"} if needs_quorums else {}
        options = SwitchOptions(
            run_id=f"run{self.world.timeline.now}", keyspace=keyspace, generation=current.generation,
            mode=OTHER[current.mode], settings=quorums,
        )  # fmt: skip
        driver = InterruptibleDriver(self.world, Random(1))
        driver.run(ModeSwitch(options, lambda *progress: None).run(), results.append)
        return driver, results

    def switch(self, keyspace):
        """Switch a keyspace's mode, and return the error or None."""
        _, results = self.begin_switch(keyspace)
        assert self.wait(lambda: results, 90), "the switch does not end"
        return results[0]

    def write(self, keys_each=12, via=None):
        """Put new keys into every keyspace, and return how many puts have failed."""
        failed = 0
        for keyspace, written in self.written.items():
            keys = [b"key/%d" % next(self._key_numbers) for _ in range(keys_each)]
            replies = self._replies(via, keyspace, "put_many", dict.fromkeys(keys, b"kept"))
            acknowledged = {key: reply for key, reply in replies.items() if not isinstance(reply, Exception)}
            failed += len(keys) - len(acknowledged)
            written += [key for key, reply in acknowledged.items() if not reply.degraded]
        return failed

    def read(self, keyspace):
        """Return how many acknowledged keys are reported as absent, and how many are refused."""
        replies = self._replies(None, keyspace, "get_many", self.written[keyspace]).values()
        served = [reply for reply in replies if not isinstance(reply, Exception)]
        return sum(not reply.values for reply in served), len(replies) - len(served)

    def silently_absent(self):
        """Return the acknowledged keys that a read reports as absent without ``degraded``."""
        absent = []
        for keyspace, written in self.written.items():
            partition_of = partial(self.world.partition_of, keyspace)
            # One degraded key would mark the whole call.
            for _, keys in groupby(sorted(written, key=partition_of), partition_of):
                replies = self._replies(None, keyspace, "get_many", list(keys), deadline_ms=200)
                served = {key: reply for key, reply in replies.items() if not isinstance(reply, Exception)}
                absent += [key for key, reply in served.items() if not (reply.values or reply.degraded)]
        return absent

    def _replies(self, via, keyspace, method, keys, deadline_ms=4000):
        if not keys:
            return {}
        try:
            with self.world.client(via or self.up()[0], keyspace=keyspace, deadline_ms=deadline_ms) as client:
                return dict(zip(keys, getattr(client, method)(keys), strict=True))
        except ClientError as error:
            return dict.fromkeys(keys, error)

    @property
    def report(self):
        return self.world.topology.loss_report()

    def alarms(self):
        return sorted(
            {kind for _, _, kind, _ in self.world.trace.events if kind in ("data_lost", "writes_may_be_lost")}
        )
