"""The generated cases of a node that goes back in time, each with peers that are current, lagging or down.

``n1`` loses writes that it has acknowledged together with ``n2``. ``n3`` is the peer that may lag behind.
"""

from itertools import product
from typing import NamedTuple

from kvbus.core.keyspace import Keyspace
from kvbus.errors import ClientError, CorruptionError
from kvbus.node.verification import can_start, verify_directory
from kvbus.ports.engine import EngineSettings
from kvbus.sim.disk import MemoryDisk
from kvbus.torture.swarm.rollbacks import newest_segment
from kvbus_storage import TOOLS
from tests.sim.support.damage_matrix import DAMAGES, damage_file
from tests.sim.support.rebalancing import wait_for
from tests.sim.support.worlds import settled_world

KEYSPACES = {"default": Keyspace(name="default"), "ledger": Keyspace(name="ledger", mode="cp")}
KEYS = [b"%02d" % number for number in range(12)]
REPORT_SECONDS = 3.1
"""A peer has saved a position after three periodic jobs: the node's gossip, the peer's gossip and the peer's save."""


class Case(NamedTuple):
    """One case.

    Attributes:
        loss: "image", or one of the damages to the end of the log.
        state: The node's state when the image is taken or the log is damaged. A node that was "interrupted" was killed
            immediately after its last acknowledgement, so no peer has seen that position.
        starts: The number of starts after the image.
        lagging: Whether n3 misses the lost writes.
        down: Whether n2 is down when the node starts again.
    """

    loss: str
    state: str
    starts: int
    lagging: bool
    down: bool

    def __str__(self):
        peers = "-".join(name for name in ("lagging", "down") if getattr(self, name)) or "current"
        return f"{self.loss}-{self.state}-{self.starts}-{peers}".replace(" ", "_")

    @property
    def is_exempt(self):
        """Whether neither the node nor a peer that it meets can know of the loss."""
        has_own_evidence = self.loss != "image" and (self.state == "stopped" or "flip" in self.loss)
        return self.lagging and self.down and not has_own_evidence


_LOSSES = [
    *(("image", "running", starts) for starts in range(4)),
    *(("image", "stopped", starts) for starts in range(1, 4)),
    *((damage, state, 0) for damage, state in product(DAMAGES, ("stopped", "killed"))),
    ("flip last", "interrupted", 0),
]
CASES = [
    case
    for loss, peers in product(_LOSSES, product((False, True), repeat=2))
    if not (case := Case(*loss, *peers)).is_exempt
]


def cluster(seed=1, groups=2, **options):
    storage = EngineSettings(memory_bytes=64 << 20, **options)
    world = settled_world(3, seed=seed, partitions=groups, raft_groups=groups, keyspaces=KEYSPACES, storage=storage)
    await_ready(world)
    return world


def await_ready(world):
    def is_ready():
        return all(each.is_up and each.node.is_ready() for each in world.processes.values())

    world.timeline.poll(40, is_ready)
    assert is_ready(), {name: each.is_up and each.node.unready_reasons() for name, each in world.processes.items()}


def stop(world, name):
    world.stop(name)
    wait_for(world, lambda: not world.processes[name].is_up)


def restart(world, name):
    stop(world, name)
    world.start(name)
    world.timeline.run(1)


class Ledger:
    """The values that each key may have: the last acknowledged one, and those of later writes that have failed."""

    def __init__(self, world):
        self._world, self.allowed = world, {}

    def write(self, value, keys=KEYS, *, via="n1", keyspaces=KEYSPACES, must_succeed=True):
        for keyspace in keyspaces:
            with self._world.client(via, keyspace=keyspace) as client:
                replies = client.put_many(dict.fromkeys(keys, value), raise_on_error=must_succeed)
            for key, reply in zip(keys, replies, strict=True):
                is_acknowledged = not (isinstance(reply, ClientError) or reply.degraded)
                earlier = [] if is_acknowledged else self.allowed.get((keyspace, key), [])
                self.allowed[keyspace, key] = [*earlier, value]

    def check(self, via, *, must_succeed=True):
        for keyspace in KEYSPACES:
            with self._world.client(via, keyspace=keyspace) as client:
                replies = client.get_many(KEYS, raise_on_error=must_succeed)
            for key, reply in zip(KEYS, replies, strict=True):
                if must_succeed or not (isinstance(reply, ClientError) or reply.degraded):
                    allowed = self.allowed[keyspace, key]
                    assert set(reply.values) & set(allowed), f"{via} reads {reply.values} in {keyspace}, not {allowed}"


def run(case):
    """Run one case. An assertion fails if an acknowledged write is missed or lost, or if a node stays unready."""
    # With four groups, n1 is a follower in one of them even while n3 is down.
    world = cluster(groups=4 if case.state == "interrupted" else 2)
    ledger, victim = Ledger(world), world.processes["n1"]
    ledger.write(b"old")
    world.timeline.run(REPORT_SECONDS)
    if case.loss == "image" and case.state == "stopped":
        stop(world, "n1")
    image = world.take_image("n1")
    if case.lagging:
        stop(world, "n3")
    for _ in range(case.starts):
        restart(world, "n1")
    world.timeline.run(3)
    ledger.write(b"lost")
    ledger.write(b"lost again")
    world.timeline.run(REPORT_SECONDS)
    if case.state == "interrupted":
        # A follower's log ends with the entry that it has just acknowledged.
        follows = [key for key in KEYS if victim.node.modes["cp"].leaders()[world.partition_of("ledger", key)] != 0]
        ledger.write(b"last", [follows[0]], via="n2", keyspaces=["ledger"])
    world.kill("n1") if case.loss == "image" or case.state != "stopped" else stop(world, "n1")
    if case.down:
        world.kill("n2")
    if case.lagging:
        world.start("n3")
    lsn = victim.engine.synced_lsn
    if case.loss == "image":
        world.roll_back("n1", image)
    else:
        _start_with_damaged_log(world, case.loss)
    has_lost = case.loss == "image" or (victim.engine.recovered_lsn < lsn and case.state != "interrupted")
    world.timeline.run(3, until=lambda: any(link.is_up for link in victim.peers.values()))
    ledger.write(b"new", KEYS[1::2], keyspaces=["default"], must_succeed=False)
    world.timeline.run(5)
    # Only the Raft groups distrust a log whose last record is corrupt, so AP keyspaces need the peers' evidence.
    for via in ("n1", "n3"):
        ledger.check(via, must_succeed=False)
    if case.down:
        world.start("n2")
    await_ready(world)
    world.timeline.run(3)
    for via in world.names:
        ledger.check(via)
    assert victim.assembly.handshake.rebuilt_in or not has_lost, "the node was not rebuilt"


def _start_with_damaged_log(world, damage):
    victim = world.processes["n1"]
    damage_file(victim.disk, newest_segment(victim.disk), damage)
    may_start = can_start(list(verify_directory(victim.disk, TOOLS)))
    try:
        world.start("n1")
    except CorruptionError:
        victim.disk = MemoryDisk()
        world.skip_directory_wait()
        world.start("n1")
        assert not may_start, "kvbus verify disagrees with the start-up"
    else:
        assert may_start, "kvbus verify disagrees with the start-up"
