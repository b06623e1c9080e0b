"""A simulated cluster whose keyspace ``app`` is backed up and archived in a directory."""

from random import Random

from kvbus.backup.archive import Archive
from kvbus.backup.follower import Follower
from kvbus.backup.periods import find_periods, verify_archives
from kvbus.backup.procedure import Backup, BackupOptions
from kvbus.backup.stores import DirectoryStore
from kvbus.core.keyspace import Keyspace
from kvbus.sim.clock import true_time_ms
from kvbus.torture.swarm.backup_driver import SimulatedDriver
from tests.sim.support.backups import perform
from tests.sim.support.worlds import settled_world


class FailingStore(DirectoryStore):
    is_failing = False

    def write(self, folder, name, data):
        if self.is_failing:
            raise OSError("the store is down")
        super().write(folder, name, data)


class FollowedCluster:
    def __init__(self, folder, nodes=3, raft_groups=2, **settings):
        app = Keyspace(name="app", **{"mode": "cp", "placement": "tags", "history_ms": 60_000, **settings})
        keyspaces = {"default": Keyspace(name="default"), "app": app}
        layout = {"partitions": 8, "raft_groups": raft_groups}
        self.world = settled_world(nodes, seed=1, keyspaces=keyspaces, run_seconds=4, **layout)
        self.store, self.manifests, self.warnings = FailingStore(folder), [], []
        self.run = self.world.timeline.run

    def now_ms(self):
        return true_time_ms(self.world.timeline)

    def client(self):
        return self.world.client(keyspace="app", deadline_ms=20_000)

    def put(self, *keys, value=b"v"):
        with self.client() as client:
            for key in keys:
                client.put(key, value)

    def follower(self, keyspaces=()):
        return Follower(self.store, lambda: self.manifests, keyspaces, self.warnings.append)

    def full_backup(self):
        backup = Backup(BackupOptions(run_id=b"%d-" % self.now_ms()), lambda done, total: None)
        self.manifests.append(backup.manifest((yield from backup.run()), "sim", 0))

    def back_up(self):
        """Do what ``kvbus backup`` does."""
        follower = self.follower()
        for procedure in (follower.archive_once(), self.full_backup(), follower.archive_once()):
            perform(self.world, procedure)

    def follow(self, seconds=4, keyspaces=()):
        """Start a follower with a round each second, and let it run. Return a function that kills it."""
        procedure, killed = self.follower(keyspaces).follow(1, self.full_backup), []

        class Driver(SimulatedDriver):
            def _resume(self, *arguments):
                if not killed:
                    super()._resume(*arguments)

        Driver(self.world, Random(1)).run(procedure, self.warnings.append)
        self.run(seconds)
        return lambda: killed.append(True)

    def archive(self, backup=-1):
        return Archive(self.store, self.manifests[backup].keyspaces["app"].cut.history)

    def changes(self, backup=-1):
        """Return the key, kind, value and expiry time of each archived change that follows a backup."""
        archive, rows = self.archive(backup), []
        positions = dict(self.manifests[backup].keyspaces["app"].cut.positions)
        for changes in map(archive.read, sorted(archive.names())):
            for group, position in positions.items():
                if (pages := changes.changes_after(group, position)) is not None:
                    positions[group] = changes.after[group]
                    for page in pages:
                        rows += zip(page.keys, page.kinds, page.values, page.expiries_ms, strict=True)
        return rows

    def keys(self, backup=-1):
        return sorted(key.decode() for key, *_ in self.changes(backup))

    def periods(self):
        return [(each.from_ms, each.to_ms) for each in find_periods(self.store, self.manifests)]

    def problems(self):
        return verify_archives(self.store, self.manifests, lambda done, total: None)

    def reported_ms(self):
        running = [each.node for each in self.world.processes.values() if each.is_up]
        return max(node.metrics.last_archive_ms.get("app", 0) for node in running)
