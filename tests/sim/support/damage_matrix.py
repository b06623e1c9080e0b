"""The generated cases of damaged files. Each damages one file of a stopped node, starts the node and reads all keys.

A cluster is built once for each kind of data directory, and all cases start from copies of its disks.
"""

import re
from functools import cached_property
from itertools import groupby, product
from random import Random
from typing import NamedTuple

from kvbus.core.keyspace import Keyspace
from kvbus.errors import ClientError, ConfigError, CorruptionError
from kvbus.node.verification import can_start, verify_directory
from kvbus.ports.engine import EngineSettings
from kvbus.sim.disk import MemoryDisk
from kvbus.sim.world import World
from kvbus_storage import TOOLS
from kvbus_storage.log.format import Kind, segment_name, segment_number
from kvbus_storage.log.reader import read_records
from kvbus_storage.tools.manifest_scan import ManifestScan
from tests.sim.support.rebalancing import finish, flush, leave, wait_for

HISTORIES = ("writes", "flush", "compaction", "drop", "move", "rebuild", "snapshot", "archive", "references")
DAMAGES = (
    "flip head",
    "flip first",
    "flip middle",
    "flip last",
    "cut byte",
    "cut record",
    "cut half",
    "empty",
    "delete",
)
VICTIM = "n1"
_KEYS = [b"%02d" % number for number in range(48)]
_REPAIR_SECONDS = 30


class Directory(NamedTuple):
    history: str
    mode: str
    replicas: int
    ending: str

    def __str__(self):
        return "-".join(map(str, self))


DIRECTORIES = [
    each
    for each in map(Directory._make, product(HISTORIES, ("ap", "cp"), (3, 1), ("stopped", "killed")))
    if each.replicas > 1 or each.history not in ("rebuild", "snapshot", "archive")
    if each.mode == "cp" or each.history not in ("snapshot", "archive", "references")
]


class Image:
    """The disks of a cluster whose node ``VICTIM`` has the given data directory, and the acknowledged values."""

    def __init__(self, directory):
        self.directory, self.expected, self._rng = directory, {}, Random(1)
        world = self._new_world()
        world.settle()
        self._write(world, _KEYS)
        getattr(self, f"_make_{directory.history}")(world)
        self._await_ready(world)
        if directory.history in ("move", "rebuild", "snapshot"):
            assert world.processes[VICTIM].engine.stats()["loaded_bytes"]
        world.timeline.run(1)
        self._stop(world, directory.ending)
        self.disks = {name: world.processes[name].disk.kill() for name in world.members()}
        self._taken_at, self._waited_ms = world.timeline.now, world.processes[VICTIM].waited_ms

    def _new_world(self):
        history, mode, replicas, _ = self.directory
        quorum = replicas // 2 + 1
        return World(
            replicas + (history == "move"),
            replicas=replicas,
            partitions=4 if history == "move" else 2,
            raft_groups=4 if history == "move" else 2,
            keyspaces={"default": Keyspace(name="default", mode=mode, n=replicas, r=quorum, w=quorum)},
            storage=EngineSettings(memory_bytes=64 << 20, max_load_bytes=4096),
            raft_log_bytes=1024 if history in ("move", "rebuild", "snapshot", "archive") else None,
        )

    def _write(self, world, keys, via=VICTIM):
        """Write ``keys``, and delete some of them again."""
        values = {key: self._rng.randbytes(1500 if self.directory.history == "references" else 300) for key in keys}
        with world.client(via) as client:
            client.put_many(values, raise_on_error=True)
            self.expected |= {key: [value] for key, value in values.items()}
            for key in keys[1::7]:
                client.delete(key)
                self.expected[key] = []
        world.timeline.run(0.5)

    def _stop(self, world, ending):
        (world.stop if ending == "stopped" else world.kill)(VICTIM)
        wait_for(world, lambda: not world.processes[VICTIM].is_up)

    def _await_ready(self, world):
        for _ in range(4 * _REPAIR_SECONDS):
            world.timeline.run(0.25)
            # A node that has gone back in time restarts.
            nodes = [world.processes[name].node for name in world.members()]
            if all(node.is_ready() for node in nodes):
                return
        raise AssertionError([node.unready_reasons() for node in nodes])

    # ── the histories ──

    def _make_writes(self, world):
        # The restart begins a second log segment.
        self._stop(world, "stopped")
        world.start(VICTIM)
        self._await_ready(world)
        self._write(world, _KEYS[::2])

    def _make_references(self, world):
        self._make_writes(world)
        disk = world.processes[VICTIM].disk
        for segment in (1, 2):
            file = disk.open(segment_name(segment))
            assert Kind.APPLIED_REFS in {each.kind for each in read_records(file, segment, file.size)}

    def _make_flush(self, world):
        for step in (2, 3):
            flush(world, VICTIM)
            self._write(world, _KEYS[::step])

    def _make_compaction(self, world):
        self._make_flush(world)
        self._compact(world)

    def _compact(self, world):
        process = world.processes[VICTIM]
        process.run_maintenance("compact")
        world.timeline.run(3)
        assert process.engine.stats()["compactions"]

    def _make_drop(self, world):
        world.change_members("admin.keyspace", {"name": "scratch", "mode": self.directory.mode})
        world.timeline.run(30, until=lambda: not world.pending_admin_commands)
        world.timeline.run(2)
        with world.client(VICTIM, keyspace="scratch") as client:
            client.put_many({b"%d" % number: b"v" for number in range(600)}, raise_on_error=True)
        self._make_flush(world)
        world.change_members("admin.drop_keyspace", {"name": "scratch", "generation": 0})
        world.timeline.run(8)
        self._compact(world)

    def _make_move(self, world):
        leave(world, "n2")
        finish(world)

    def _make_rebuild(self, world):
        world.kill(VICTIM)
        world.processes[VICTIM].disk = MemoryDisk()
        world.skip_directory_wait()
        world.start(VICTIM)

    def _make_snapshot(self, world):
        flush(world, VICTIM)
        self._stop(world, "stopped")
        for _ in range(3):
            self._write(world, _KEYS[::-1], "n2")
        # Without its archived entries, a leader must send a snapshot.
        for disk in (world.processes[name].disk for name in ("n2", "n3")):
            for name in disk.list("raft-archive"):
                disk.remove(f"raft-archive/{name}")
        world.start(VICTIM)

    def _make_archive(self, world):
        world.kill("n3")
        world.timeline.run(3)
        for _ in range(3):
            self._write(world, _KEYS)
        assert world.processes[VICTIM].disk.list("raft-archive")

    # ── the cases ──

    def cases(self):
        """Return each damage to the first and to the last file of each kind."""
        files = self.disks[VICTIM].files
        kinds = groupby(sorted(files), lambda path: (re.sub(r"\d+", "", path), any(files[path].data)))
        paths = dict.fromkeys(names[at] for names in (list(names) for _, names in kinds) for at in (0, -1))
        if self.directory.history == "archive":
            # Another member is behind, so the loss of other files would be a second fault.
            paths = [path for path in paths if path.startswith("raft-archive")]
        return [(path, damage) for path in paths for damage in DAMAGES if files[path].data or damage == "delete"]

    def run(self, path, damage):
        """Run one case, and return its outcome. An assertion fails if the outcome is not permitted."""
        disk = self.disks[VICTIM].kill()
        damage_file(disk, path, damage)
        reports = list(verify_directory(disk, TOOLS))
        tables = [name for name in disk.list() if name.startswith("table-")]
        world = self._resume(disk)
        try:
            world.start(VICTIM)
        except (ConfigError, CorruptionError) as error:
            refusal = str(error)
        else:
            refusal = None
        assert set(tables) <= set(disk.list()), "the start has deleted a table"
        assert can_start(reports) == (refusal is None), f"kvbus verify disagrees with the start-up: {refusal}"
        if refusal:
            assert "If it has the only replica, restore a backup" in refusal
            assert self._advice_works
            if path == "topology.json" and len(self.disks) > 1:
                assert "copy the file from another node" in refusal
                world.processes[VICTIM].disk.replace(path, self.disks["n3"].read(path))
                world.start(VICTIM)
                self._start_peers(world)
                assert not self._failed_reads(world)
            return "refused"
        return self._check_reads(world, self._is_log_end(path, damage), any(each.damage for each in reports))

    def _is_log_end(self, path, damage):
        files = self.disks[VICTIM].files
        newest = max((name for name in files if segment_number(name) and any(files[name].data)), default=None)
        return path == newest and ("flip" not in damage or self.directory.ending == "killed")

    def _resume(self, disk):
        """Return the cluster with all its nodes down."""
        world = self._new_world()
        for name, process in world.processes.items():
            world.kill(name)
            process.waited_ms = self._waited_ms
            process.disk = disk if name == VICTIM else self.disks.get(name, process.disk).kill()
        world.timeline.run(self._taken_at)
        return world

    def _start_peers(self, world):
        for name in self.disks:
            if name != VICTIM:
                world.start(name)
        self._await_ready(world)

    def _check_reads(self, world, is_log_end, is_damage_reported):
        has_peers = self.directory.replicas > 1
        if has_peers and self.directory.mode == "ap" and not is_log_end:
            # The peers would hide a loss.
            world.timeline.run(3)
            assert not self._failed_reads(world) or is_damage_reported
        self._start_peers(world)
        if is_log_end and not has_peers:
            world.timeline.run(3)
            if world.processes[VICTIM].node.topology.lost_groups:
                # The log held a whole Raft group, and only an operator may give that up.
                world.change_members("admin.accept_loss", {})
                wait_for(world, lambda: not world.processes[VICTIM].node.topology.lost_groups)
                self._await_ready(world)
            assert world.client(VICTIM).put(b"new", b"value")
            return "lost log end"
        deadline = world.timeline.now + _REPAIR_SECONDS
        while self._failed_reads(world):
            assert is_damage_reported, "reads fail although kvbus verify has found nothing"
            if not has_peers:
                assert world.processes[VICTIM].engine.stats()["damaged_tables"]
                return "errors"
            assert world.timeline.now < deadline, "the peers do not repair the node"
            world.timeline.run(1)
        if not (has_peers and is_damage_reported):
            return "served"
        world.timeline.run(1 if self.directory.mode == "ap" else 8)
        for name in self.disks:
            if name != VICTIM:
                world.kill(name)
        world.timeline.run(0.5)
        options = {"stale": True} if self.directory.mode == "cp" else {}
        assert not self._failed_reads(world, **options), "the node's own replica has not been repaired"
        return "repaired"

    def _failed_reads(self, world, **options):
        with world.client(VICTIM) as client:
            replies = dict(zip(_KEYS, client.get_many(_KEYS, raise_on_error=False, **options), strict=True))
        failed = {key: reply for key, reply in replies.items() if isinstance(reply, ClientError)}
        wrong = [key for key in _KEYS if key not in failed and replies[key].values != self.expected[key]]
        assert not wrong, f"{len(wrong)} keys are absent, outdated or resurrected"
        return failed

    @cached_property
    def _advice_works(self):
        """Rebuild the node or, if it has the only replica, restore a copy of its directory."""
        disk = MemoryDisk() if self.directory.replicas > 1 else self.disks[VICTIM].kill()
        disk.stamped = "replaced"
        world = self._resume(disk)
        while world.processes[VICTIM].waited_ms <= self._waited_ms:
            world.skip_directory_wait()
        world.start(VICTIM)
        self._start_peers(world)
        return not self._failed_reads(world)


def _records(disk, path):
    """Return the start and the end of each record. A file without records is divided into equal parts."""
    data = disk.read(path)
    if path.startswith("manifest-"):
        return [(each.offset, each.offset + each.size_bytes) for each in ManifestScan(data, path).edits]
    segment = segment_number(path)
    records = [(each.offset, each.end) for each in read_records(disk.open(path), segment, len(data))] if segment else []
    return records or [(len(data) * part // 9, len(data) * (part + 1) // 9) for part in range(9)]


def damage_file(disk, path, damage):
    file, records = disk.files[path], _records(disk, path)
    if damage == "delete":
        disk.remove(path)
    elif damage == "flip head":
        file.data[12] ^= 1
    elif damage.startswith("flip"):
        _, end = records[{"flip first": 0, "flip middle": len(records) // 2, "flip last": -1}[damage]]
        file.data[end - 4] ^= 1
    else:
        start, end = records[-1]
        file.shorten({"cut byte": end - 1, "cut record": start, "cut half": end // 2, "empty": 0}[damage])


def failures(image, cases):
    """Run the cases, and return the error of each one that fails."""
    errors = {}
    for case in cases:
        try:
            image.run(*case)
        except AssertionError as error:
            errors[case] = str(error)
    return errors
