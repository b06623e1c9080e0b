"""Gives each replica of one Raft group a fate, and checks what the cluster does when that exceeds what it tolerates.

The oracle has four invariants, and the cluster must serve in the end:

1. No member discards the last copy of an acknowledged write without a command.
2. No acknowledged key is reported as absent without an operator's consent.
3. No revision is issued twice.
4. The cluster reports the loss.
"""

from dataclasses import replace
from itertools import count, product

from kvbus.config.data_centres import Sites
from kvbus.core.keyspace import Keyspace
from kvbus.core.topology.losses import Outcome
from kvbus.errors import ClientError, NoQuorum
from kvbus.sim.disk import MemoryDisk
from tests.sim.support.rollback_matrix import await_ready
from tests.sim.support.worlds import settled_world

INTACT, BEHIND, ROLLED_BACK, EMPTY, ABSENT = FATES = ("intact", "behind", "rolled_back", "empty", "absent")
OWNERS, WITNESS = LAYOUTS = ("owners", "witness")
RETURN, ACCEPT = ENDINGS = ("return", "accept")
SNAPSHOTS = "snapshots"
"""The ending in which the operator mounts older images in place of the lost volumes."""
CASES = [
    *product(LAYOUTS, product(FATES, repeat=3), ENDINGS),
    *product(LAYOUTS, product((BEHIND, EMPTY), repeat=3), [SNAPSHOTS]),
]
TRIMMED_WRITES = 140
"""The replicas trim their logs at least once during this many writes."""
_SETTLE_SECONDS = 8
"""An election, and the decision about a loss, take less than this."""


def case_id(case):
    layout, fates, ending = case
    return f"{layout}-{'-'.join(fates)}-{ending}"


class Cluster:
    """One Raft group of three replicas. A further member, ``bystander``, has no replica and remembers the others."""

    def __init__(self, layout=OWNERS, seed=0):
        sites = None
        if layout == WITNESS:
            sites = replace(Sites.read("east=2,west=1,north=witness"), replicas={"east": 1, "west": 1})
        keyspace = Keyspace(name="default", mode="cp", n=2 if sites else 3)
        self.world = world = settled_world(
            4, seed=seed, sites=sites, site_delay=0.002, keyspaces={"default": keyspace}, partitions=1, raft_groups=1
        )
        await_ready(world)
        self.members = [world.names[node] for node in world.topology.raft_voters[0]]
        self.owners = self.members[:2] if sites else self.members
        (self.bystander,) = {*world.names} - {*self.members}
        self.acknowledged, self.revision, self._numbers = [], 0, count()

    @property
    def loss(self):
        return self.world.processes[self.bystander].node.topology.state.losses.groups.get(0)

    def write(self, writes=1):
        """Put new keys, and return whether all were acknowledged."""
        with self.world.client(self.bystander, deadline_ms=1000) as client:
            for _ in range(writes):
                key = b"%d" % next(self._numbers)
                try:
                    revision = client.put(key, key).rev
                except ClientError:
                    return False
                assert revision > self.revision, "a revision was issued twice"
                self.acknowledged.append(key)
                self.revision = revision
        return True

    def missing(self):
        """Return the acknowledged keys that the cluster reports as absent, or its refusal."""
        with self.world.client(self.bystander, deadline_ms=1000) as client:
            try:
                replies = client.get_many(self.acknowledged, raise_on_error=False)
            except NoQuorum as error:
                return error
        if refusals := [reply for reply in replies if isinstance(reply, NoQuorum)]:
            return refusals[0]
        return {key for key, reply in zip(self.acknowledged, replies, strict=True) if reply.values != [key]}

    def stored_keys(self, name):
        """Return the acknowledged keys that a running node has applied."""
        node = self.world.processes[name].node
        head = node.keyspaces["default"].engine_head(0)
        records = node.engine.multi_get([head + key for key in self.acknowledged])
        return {key for key, record in zip(self.acknowledged, records, strict=True) if record}

    def start_on(self, name, disk):
        self.world.skip_directory_wait()
        self.world.roll_back(name, disk)

    def is_diverged(self, name):
        return self.world.processes[name].node.links.is_diverged

    def run(self):
        self.world.timeline.run(_SETTLE_SECONDS)

    def accept_loss(self):
        self.world.change_members("admin.accept_loss", {}, via=self.bystander)
        self.run()
        assert not self.world.pending_admin_commands

    def events(self, event):
        return {name for _, name, kind, _ in self.world.trace.events if kind == event}


def run_case(layout, fates, ending):
    cluster = Cluster(layout)
    fate_of = dict(zip(cluster.members, fates, strict=True))
    volumes, images = _apply_fates(cluster, fate_of)
    has_served = _check_service(cluster, are_all_up=ABSENT not in fates)
    if not has_served and ABSENT not in fates:
        has_data = any(fate_of[name] != EMPTY for name in cluster.owners)
        assert ("may be lost" in cluster.missing().message) == has_data
    if sum(fate in (INTACT, BEHIND) for fate in fates) >= 2 and BEHIND not in fates:
        assert has_served, "an intact majority serves"
        assert cluster.loss is None, "the guard has misfired"
    if ending == RETURN:
        _return_volumes(cluster, fate_of, volumes)
    else:
        if ending == SNAPSHOTS:
            _mount(cluster, fate_of, images)
        _accept(cluster, fate_of)
    await_ready(cluster.world)
    assert cluster.write(), "the cluster serves in the end"


def _apply_fates(cluster, fate_of):
    """Write, stop the group's members, and start them according to their fates. Return new and old volumes."""
    world = cluster.world
    assert cluster.write(3)
    world.timeline.run(1)
    images = {name: world.take_image(name) for name in fate_of}
    assert cluster.write(TRIMMED_WRITES)
    # The other members must have seen the positions that a rollback undoes.
    world.timeline.run(3)
    # If no replica is behind, then the first volume that returns is.
    behind = [name for name, fate in fate_of.items() if fate == BEHIND]
    behind = behind or [name for name, fate in fate_of.items() if fate in (ROLLED_BACK, EMPTY)][:1]
    for name in behind:
        world.kill(name)
    world.timeline.run(4)
    assert cluster.write(3) == (len(behind) < 2)
    world.timeline.run(1)
    for name in fate_of:
        world.kill(name)
    volumes = {name: world.take_image(name) for name in fate_of}
    for name, fate in fate_of.items():
        if fate != ABSENT:
            cluster.start_on(name, {ROLLED_BACK: images[name], EMPTY: MemoryDisk()}.get(fate, volumes[name]))
    cluster.run()
    return volumes, images


def _check_service(cluster, *, are_all_up=True):
    """Read and write, and return whether the group serves."""
    missing, outcome = cluster.missing(), cluster.loss and cluster.loss.outcome
    if isinstance(missing, NoQuorum):
        assert not cluster.write()
        if are_all_up:
            assert outcome is Outcome.LOST, "the cluster does not report why the group refuses"
            assert missing.details["cause"] == "data_lost"
            assert cluster.bystander in cluster.events("data_lost")
        return False
    assert not missing, "acknowledged keys are reported as absent"
    assert cluster.write()
    return True


def _return_volumes(cluster, fate_of, volumes):
    """Mount the latest volumes one at a time. The group then has every write, and a consent gives none up."""
    for name in [name for name, fate in fate_of.items() if fate == ABSENT]:
        cluster.start_on(name, volumes[name])
    if ABSENT in fate_of.values():
        cluster.run()
        _check_service(cluster)
    _mount(cluster, fate_of, volumes)
    cluster.accept_loss()
    assert not any(map(cluster.is_diverged, fate_of)), "the group has continued without writes of a volume"
    assert cluster.missing() == set()


def _mount(cluster, fate_of, volumes):
    """Replace the directories that have lost data, one at a time. No volume ends a loss."""
    for name in [name for name, fate in fate_of.items() if fate in (ROLLED_BACK, EMPTY)]:
        was_lost = cluster.loss is not None
        cluster.start_on(name, volumes[name])
        cluster.run()
        assert not cluster.is_diverged(name), "the group has continued without writes of this volume"
        assert not (_check_service(cluster) and was_lost), "the loss has ended without a consent"


def _accept(cluster, fate_of):
    """Accept the loss of the absent volumes. The group keeps every write that an owner still has."""
    for name in [name for name, fate in fate_of.items() if fate == ABSENT]:
        cluster.start_on(name, MemoryDisk())
    cluster.run()
    stored = set().union(*map(cluster.stored_keys, cluster.owners))
    _check_service(cluster)
    cluster.accept_loss()
    assert cluster.loss is None or cluster.loss.outcome is Outcome.ACCEPTED
    assert cluster.missing().isdisjoint(stored)
