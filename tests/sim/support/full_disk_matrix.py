"""The generated cases of full disks. Each fills some disks of a cluster, applies one remedy and checks the result."""

from dataclasses import replace
from functools import lru_cache, partial
from itertools import count, product
from multiprocessing import get_context
from operator import setitem
from random import Random
from typing import NamedTuple
from unittest.mock import patch

from kvbus.core.keyspace import Keyspace
from kvbus.errors import ClientError
from kvbus.sim.disk import MemoryDisk
from kvbus.sim.world import STORAGE, World
from tests.sim.support.rebuilds import wait_until_ready

FULL_NODES = {"one": ("n1",), "majority": ("n1", "n2"), "all": ("n1", "n2", "n3")}
FREE_SHARES = {"reserve": 0.95, "half": 0.47, "quarter": 0.23}
"""The share of the reserve that is free. Each is just below the threshold that it is named after."""
MODES = {"ap": ("ap",), "cp": ("cp",), "both": ("ap", "cp")}
REMEDIES = ("delete", "txn", "expire", "touch", "drop", "join", "leave", "enlarge")

_KEYS, _VALUE_BYTES, _BATCH_KEYS = 256, 7000, 8
_SMALL_DISK_BYTES, _LARGE_DISK_BYTES = 3_200_000, 20_000_000
_TTL_SECONDS, _TOUCH_SECONDS, _RECOVERY_SECONDS, _REFUSAL_SECONDS = 18, 1, 120, 8
_WRITE_SECONDS = 0.4
_with_short_jobs = patch("kvbus.sim.worker._JOB_SECONDS", (0.002, 0.03))


class Case(NamedTuple):
    full: str
    free: str
    modes: str
    writers: str
    before: str
    remedy: str

    def __str__(self):
        return "-".join(self)


CASES = [
    case
    for case in map(
        Case._make,
        product(FULL_NODES, FREE_SHARES, MODES, ("writing", "idle"), ("running", "restarted", "killed"), REMEDIES),
    )
    # AP keyspaces have no transactions.
    if (case.modes, case.remedy) != ("ap", "txn")
]
REBUILD_CASES = [
    Case(*each, "rebuilt", "enlarge") for each in product(("one", "majority"), FREE_SHARES, MODES, ("writing", "idle"))
]
"""In these cases, n3 loses its data directory and must be rebuilt while its peers are still full."""


def run(case):
    """Run one case. An assertion fails unless the cluster recovers with exactly the acknowledged data."""
    _recover(_filled(case), case)


def run_forked(case):
    """Run one case in a child process. Neighbouring cases share the filling of the disks, which takes half the time."""
    cluster = _shared_filled(case._replace(before="", remedy="expire" if case.remedy == "expire" else ""))
    child = get_context("fork").Process(target=_recover, args=(cluster, case))
    child.start()
    try:
        child.join()
    finally:
        child.kill()
    assert child.exitcode == 0, "the case has failed; its traceback is in the captured stderr"


@_with_short_jobs
def _filled(case):
    cluster = _Cluster(case)
    cluster.fill()
    cluster.check_reads()
    return cluster


_shared_filled = lru_cache(maxsize=2)(_filled)


@_with_short_jobs
def _recover(cluster, case):
    cluster.case = case
    if case.before == "rebuilt":
        cluster.rebuild()
    else:
        cluster.restart()
    cluster.check_reads()
    cluster.apply_remedy()
    cluster.await_recovery()
    cluster.check_data()


class _Cluster:
    """Each mode has a keyspace for the bulk of the data, and one with the suffix ``_log`` for the other writers."""

    def __init__(self, case):
        self.case, self.rng = case, Random(f"{case.full} {case.free} {case.modes} {case.writers}")
        self.modes, self.full = MODES[case.modes], FULL_NODES[case.full]
        keyspaces = {
            name: Keyspace(name=name, mode=mode, n=3, r=2, w=2) for mode in self.modes for name in (mode, f"{mode}_log")
        }
        self.world = World(
            3,
            seed=self.rng.getrandbits(32),
            partitions=4,
            raft_groups=4,
            keyspaces=keyspaces,
            tombstone_grace_seconds=2.0,
        )
        self.timeline = self.world.timeline
        for name in self.full:
            self.world.processes[name].disk.size_bytes = _SMALL_DISK_BYTES
        self.world.settle()
        # The engines measure their disks once per second.
        self.timeline.run(1.0)
        self.clients = {name: self.world.client(keyspace=name, deadline_ms=3000) for name in keyspaces}
        self.connections = [self.world.open_plain_client(name) for name in self.world.names]
        # The values that each key may have in the end, by keyspace. None stands for an absent key.
        self.allowed = {name: {} for name in keyspaces}
        # The AP writes that too few replicas have stored. As after a network partition, a removal may miss them.
        self.degraded, self.first_values = {}, {}
        self.keys = [b"%d" % number for number in range(_KEYS // len(self.modes))]
        self.kept, self.doomed = self.keys[::3], [key for at, key in enumerate(self.keys) if at % 3]
        self.is_writing = case.writers == "writing"
        self.expired_at = 0.0

    # ── the fault ──

    def fill(self):
        """Store the data, let other files take the free space, and overwrite some keys, which full nodes may miss."""
        ttl = {"ttl_ms": _TTL_SECONDS * 1000} if self.case.remedy == "expire" else {}
        for mode in self.modes:
            assert not self._put(mode, self.kept) + self._put(mode, self.doomed, **ttl)
        if self.is_writing:
            for mode in self.modes:
                self._write(f"{mode}_log", self.world.open_plain_client("n3"), count())
        self.timeline.run(1.0)
        # A node that runs low frees what it can, so the space is taken again until the node has nothing left to free.
        while self._take_space() > _VALUE_BYTES:
            assert self.timeline.now < _TTL_SECONDS
            self.timeline.run(1.2)
        assert set(self._full_nodes()) == set(self.full)
        # A replica that has missed the last write of an expired key cannot remove that key by itself.
        overwritten = self.doomed if ttl and self.case.free != "reserve" else self.doomed[:12]
        for mode in self.modes:
            self._put(mode, self.kept[-4:])
            self._put(mode, overwritten, **ttl)
        self.expired_at = self.timeline.now + ttl.get("ttl_ms", 0) / 1000

    def _take_space(self):
        """Resize the full disks, and return the largest change of a size."""
        changes, share = [], FREE_SHARES[self.case.free] / 5
        for name in self.full:
            disk, stats = self.world.processes[name].disk, self.world.processes[name].engine.stats()
            free_bytes = int((stats["table_bytes"] + stats["log_bytes"]) * share / (1 - share))
            changes.append(abs(disk.free_bytes() - free_bytes))
            disk.size_bytes = disk.used_bytes() + free_bytes
        return max(changes)

    def restart(self):
        for name in self.full if self.case.before != "running" else ():
            (self.world.stop if self.case.before == "restarted" else self.world.kill)(name)
            self.timeline.run(10, until=lambda name=name: not self.world.processes[name].is_up)
            self.world.start(name)
            self.world.settle()

    def rebuild(self):
        # A degraded write may be stored only on n3.
        for keyspace, key in self.degraded:
            self.allowed[keyspace][key] |= {self.first_values[keyspace, key]} if keyspace == "ap" else {None, b"value"}
        self.world.kill("n3")
        process = self.world.processes["n3"]
        process.disk = MemoryDisk()
        # With the default batch size, these partitions would be too small for a sorted load.
        process.config = replace(process.config, storage=replace(STORAGE, max_load_bytes=1 << 17))
        self.world.skip_directory_wait()
        self.world.start("n3")
        wait_until_ready(self.world, "n3")
        assert process.engine.stats()["loaded_bytes"] or self.modes == ("cp",)
        assert set(self._full_nodes()) == set(self.full)

    def _put(self, keyspace, keys, **options):
        """Write new values, and return the errors."""
        errors = []
        for at in range(0, len(keys), _BATCH_KEYS):
            items = {key: self.rng.randbytes(_VALUE_BYTES) for key in keys[at : at + _BATCH_KEYS]}
            replies = self.clients[keyspace].put_many(items, raise_on_error=False, **options)
            for (key, value), reply in zip(items.items(), replies, strict=True):
                error = reply if isinstance(reply, ClientError) else None
                self._record(keyspace, key, value, error is None, error is not None and error.definite)
                self.first_values.setdefault((keyspace, key), value)
                if error is None and reply.degraded:
                    self.degraded[keyspace, key] = value
                errors += [error] * (error is not None)
            self.timeline.run(0.03)
        return errors

    def _record(self, keyspace, key, value, is_acknowledged, is_refused):
        allowed = self.allowed[keyspace]
        if not is_refused:
            allowed[key] = {value} if is_acknowledged else {value, *allowed.get(key, [None])}

    def _write(self, keyspace, connection, numbers):
        """Keep writing small new keys, and delete every second one again."""

        def send(key, fields):
            request = {**fields, "ks": keyspace, "key": key, "deadline_ms": 1000}
            connection.ask(request, partial(on_reply, key, fields.get("value")), patience=2.0)

        def on_reply(key, value, reply):
            is_acknowledged = bool(reply and reply["ok"])
            self._record(keyspace, key, value, is_acknowledged, reply and reply.get("error", {}).get("definite"))
            if is_acknowledged and reply.get("degraded"):
                self.degraded[keyspace, key] = value
            following = partial(self._write, keyspace, connection, numbers)
            if is_acknowledged and value and int(key) % 2:
                context = {"ctx": reply["ctx"]} if "ctx" in reply else {}
                following = partial(send, key, {"op": "delete", **context})
            if self.is_writing:
                self.timeline.at(self.timeline.now + _WRITE_SECONDS, following)

        if "n3" not in self.world.members():
            connection.move_to(self.world.processes[self.world.members()[-1]].index)
        send(b"%d" % next(numbers), {"op": "put", "value": b"value"})

    # ── the remedy ──

    def apply_remedy(self):
        remedy, world = self.case.remedy, self.world
        if remedy in ("delete", "txn", "touch"):
            for mode in self.modes:
                self._remove_doomed(mode)
            self.expired_at = self.timeline.now + _TOUCH_SECONDS
        if remedy in ("delete", "txn", "touch", "expire"):
            for mode in self.modes:
                self.allowed[mode] |= {key: {None, self.degraded.get((mode, key))} for key in self.doomed}
        elif remedy == "drop":
            for mode in self.modes:
                world.change_members("admin.drop_keyspace", {"name": mode, "generation": 0})
                del self.allowed[mode]
        elif remedy == "enlarge":
            self._enlarge()
        elif remedy == "join":
            world.join("n4")
        else:
            # With three replicas on three nodes, each node that leaves needs a replacement.
            for name, new in zip(self.full, ("n4", "n5", "n6"), strict=False):
                world.join(new, partial(world.change_members, "admin.leave", {"name": name}))

    def _enlarge(self):
        for name in self.full:
            self.world.processes[name].disk.size_bytes = _LARGE_DISK_BYTES

    def _remove_doomed(self, mode):
        pending, progress_at = self.doomed, self.timeline.now
        while pending:
            batch, pending = pending[:_BATCH_KEYS], pending[_BATCH_KEYS:]
            errors = self._remove(mode, batch)
            pending = [*errors, *pending]
            if len(errors) < len(batch):
                progress_at = self.timeline.now
            elif self.timeline.now > progress_at + _REFUSAL_SECONDS:
                # The remedy cannot work, so the error must name one that can.
                assert (self.case.free, self.case.full != "one") == ("quarter", True), errors[batch[0]]
                assert "too little of its reserve is left" in errors[batch[0]]
                assert "enlarge the disk" in errors[batch[0]]
                assert self._full_nodes()
                self._enlarge()
                progress_at = self.timeline.now
            self.timeline.run(0.5 if errors else 0.02)

    def _remove(self, mode, keys):
        """Send the remedy's requests through a random node, and return the error message of each failed key."""
        connection, replies = self.rng.choice(self.connections), {}
        for key in keys:
            fields = {"op": "delete", "key": key}
            if self.case.remedy == "touch":
                fields = {"op": "touch", "key": key, "ttl_ms": _TOUCH_SECONDS * 1000}
            elif self.case.remedy == "txn" and mode == "cp":
                fields = {"op": "txn", "delete": [key], "once": key}
            connection.ask({**fields, "ks": mode, "deadline_ms": 2000}, partial(setitem, replies, key), patience=3.0)
        self.timeline.run(4.0, until=lambda: len(replies) == len(keys))
        return {key: reply["error"]["message"] for key, reply in replies.items() if not reply["ok"]}

    # ── the checks ──

    def await_recovery(self):
        deadline = self.timeline.now + _RECOVERY_SECONDS
        for second in count(1):
            self.timeline.run(1.0)
            self._stop_former_members()
            if not second % 8:
                self.check_reads()
            if not (problem := self._problem()):
                if not self.is_writing:
                    return
                # Replicas can be compared only without writes in flight.
                self.is_writing = False
            assert self.timeline.now < deadline, problem

    def _stop_former_members(self):
        newest = self.world.names[-1]
        for name in self.full:
            if name not in self.world.members() and self.world.processes[name].is_up:
                self.world.kill(name)
                self.clients = {each: self.world.client(newest, keyspace=each) for each in self.clients}

    def _problem(self):
        """Return why the cluster is not healthy, or None."""
        world = self.world
        if world.pending_admin_commands or world.is_rebalancing() or world.leaving() or not world.is_agreed():
            return "the topology is still changing"
        if full := self._full_nodes():
            return f"{full} still refuse new data"
        reserves = [world.processes[name].engine.reserve for name in self.full if name in world.members()]
        if any(each.room_bytes < 2 * _VALUE_BYTES for each in reserves):
            # A node that restarts at the edge of its reserve may accept one more write, although nothing was freed.
            return "the remedy has freed too little"
        if unready := [name for name in world.members() if world.processes[name].node.unready_reasons()]:
            return f"{unready} are not ready"
        for keyspace in () if self.is_writing else self.allowed:
            replicas = {each for digests in world.digests(keyspace).values() for each in digests.items()}
            if len(replicas) != len(dict(replicas)):
                return f"the replicas of {keyspace} differ"
        return None

    def _full_nodes(self):
        return [name for name in self.world.members() if self.world.processes[name].engine.stats()["read_only"]]

    def check_reads(self):
        for mode in self.modes:
            if mode in self.allowed:
                self._check(mode, self.kept[:_BATCH_KEYS])

    def check_data(self):
        # The leaders learn of free space with the next heartbeats.
        self.timeline.run(max(self.expired_at - self.timeline.now, 0.5))
        for keyspace, allowed in self.allowed.items():
            assert self._put(keyspace, [b"new"]) == []
            self._check(keyspace, list(allowed))

    def _check(self, keyspace, keys):
        for key, reply in zip(keys, self.clients[keyspace].get_many(keys, raise_on_error=True), strict=True):
            # A write with an unknown outcome may have become a sibling.
            assert set(reply.values or [None]) <= self.allowed[keyspace][key], f"{keyspace}: {key} has a wrong value"
