"""The table of :mod:`.lost_data_table` for every kind of cluster, with an operator's command during the loss.

Three of six members hold the same partitions, and each of them gets a fate. The other three can decide changes. The
oracle does not depend on the modes of the keyspaces:

1. The returning volumes bring back every acknowledged write, unless the operator has given it up.
2. No acknowledged key is reported as absent without ``degraded`` or an operator's consent, at any time.
3. The cluster reports missing writes until it has a consent, and reports no loss beside an intact majority.
4. ``backup --keep 1`` never replaces the last backup that has the missing writes.
"""

from contextlib import suppress
from itertools import combinations_with_replacement, product
from random import Random

from kvbus.backup.catalog import Catalog
from kvbus.backup.procedure import Backup, BackupOptions
from kvbus.errors import ClientError
from kvbus.sim.disk import MemoryDisk
from kvbus.torture.swarm.backup_driver import SimulatedDriver
from tests.sim.support.backups import perform
from tests.sim.support.lost_data_table import (
    ABSENT,
    BEHIND,
    EMPTY,
    ENDINGS,
    FATES,
    INTACT,
    RETURN,
    ROLLED_BACK,
    SNAPSHOTS,
)
from tests.sim.support.operated_cluster import OperatedCluster

ONLY_AP, FORMER_CP, MIXED = KINDS = ("only_ap", "former_cp", "mixed")
REMOVE, FORCE, DECOMMISSION, SWITCH, JOIN = COMMANDS = ("remove", "force", "decommission", "switch", "join")
NOTHING = "nothing"
OUTAGE = "outage"
"""In place of a command, a further member is down while the owners start, which can delay the record of their loss."""
_FATES = list(combinations_with_replacement(FATES, 3))
_LOSSES = [fates for fates in _FATES if sum(fate in (ROLLED_BACK, EMPTY, ABSENT) for fate in fates) >= 2]
CASES = [
    *product((ONLY_AP, FORMER_CP), _FATES, [NOTHING], ENDINGS),
    *product(KINDS, _LOSSES, COMMANDS, [RETURN]),
    *product([MIXED], [fates for fates in _LOSSES if ABSENT not in fates], [NOTHING, OUTAGE], [SNAPSHOTS]),
]
OWNERS = ("n4", "n5", "n6")
_SETTLE_SECONDS = 8
"""An election, and the decision about a loss, take less than this."""


def case_id(case):
    kind, fates, command, ending = case
    return "-".join([kind, *fates, command, ending])


class Cluster(OperatedCluster):
    """A cluster of one of the ``KINDS``, in which ``OWNERS`` share their partitions with no other member."""

    def __init__(self, kind):
        super().__init__(6, {"default": "ap"}, partitions=2, copysets=True, repair_seconds=10)
        assert {*OWNERS} in [{*map(self.world.name_of, row)} for row in self.world.topology.owners]
        self.await_ready()
        # Any change registers the voters.
        assert not self.admin("keyspace", name="other", mode="ap" if kind == ONLY_AP else "cp")
        self.written["other"] = []
        self.await_ready()
        assert not self.write()
        if kind != MIXED:
            assert not self.admin("drop_keyspace", name="other")
            del self.written["other"]
        self.has_given_up = False

    def settle(self):
        """Let the cluster react to a change, and check its reads both meanwhile and afterwards."""
        for seconds in (0.1, 0.2, 0.4, _SETTLE_SECONDS):
            self.run(seconds)
            assert self.has_given_up or not self.silently_absent(), "acknowledged keys are absent without `degraded`"

    def accept_loss(self):
        assert not self.admin("accept_loss")
        self.run(_SETTLE_SECONDS)

    def absent_keys(self):
        return sum(self.read(keyspace)[0] for keyspace in self.written)

    def back_up(self, sequence=1):
        backup = Backup(BackupOptions(run_id=b"%d" % sequence, sequence=sequence), lambda done, total: None)
        return backup.manifest(perform(self.world, backup.run(), SimulatedDriver(self.world, Random(1))), "kv", 0)

    def check_retention(self, good):
        with suppress(ClientError):
            new = self.back_up(sequence=2)
            deleted = Catalog([good, new]).retention(new, 1, [good.name], new.keyspaces).deleted
            is_complete = all(new.keyspaces[name].keys >= each.keys for name, each in good.keyspaces.items())
            assert is_complete or not deleted, "the last backup of some writes was deleted"

    def check_report(self):
        is_reported = self.report.is_data_lost
        assert self.has_given_up or is_reported or not self.absent_keys(), "writes are missing without a report"


def run_case(kind, fates, command, ending):
    cluster, fate_of = Cluster(kind), dict(zip(OWNERS, fates, strict=True))
    volumes, images, good = _apply_fates(cluster, fate_of, down=["n3"] if command == OUTAGE else [])
    if sum(fate in (INTACT, BEHIND, ABSENT) for fate in fates) >= 2:
        assert not cluster.report.epoch, "the guard has misfired"
    _run_command(cluster, command, fate_of)
    if all(name in cluster.up() for name in cluster.world.members()):
        cluster.check_report()
    if cluster.has_given_up and not cluster.unready():
        assert not cluster.report.refused, "a group waits although the operator has consented"
    cluster.check_retention(good)
    fate_of = {name: fate for name, fate in fate_of.items() if name in cluster.world.members()}
    if ending == RETURN:
        _return_volumes(cluster, fate_of, volumes)
    else:
        if ending == SNAPSHOTS:
            _mount(cluster, fate_of, images)
        _accept(cluster, fate_of)
        cluster.check_retention(good)
    cluster.await_rebalance()
    cluster.await_ready()
    assert not cluster.report.is_data_lost, "the report has outlived the loss"
    assert not cluster.write(), "the cluster serves in the end"


def _apply_fates(cluster, fate_of, down):
    """Write, and restart the owners according to their fates. Return their new and old volumes, and a backup."""
    world = cluster.world
    assert not cluster.write()
    cluster.run(1)
    images = {name: world.take_image(name) for name in fate_of}
    assert not cluster.write()
    # The other members must have seen the positions that a rollback undoes.
    cluster.run(3)
    behind = [name for name, fate in fate_of.items() if fate == BEHIND][:1]
    for name in behind:
        world.kill(name)
    cluster.run(3)
    assert not cluster.write(via=next(name for name in fate_of if name not in behind))
    good = cluster.back_up()
    cluster.run(3)
    for name in (*fate_of, *down):
        world.kill(name)
    volumes = {name: world.take_image(name) for name in fate_of}
    for name, fate in fate_of.items():
        if fate != ABSENT:
            cluster.mount(name, {ROLLED_BACK: images[name], EMPTY: MemoryDisk()}.get(fate, volumes[name]))
    cluster.settle()
    return volumes, images, good


def _run_command(cluster, command, fate_of):
    """Send a command. It concerns the absent members, or else the last of the owners."""
    names = ",".join([name for name, fate in fate_of.items() if fate == ABSENT] or OWNERS[-1:])
    report = cluster.report
    if command in (REMOVE, FORCE):
        error = cluster.admin("leave", name=names, lost=True, force=command == FORCE)
        cluster.has_given_up = command == FORCE and not error
    elif command == DECOMMISSION:
        error = cluster.admin("leave", name=names)
        assert error or not report.is_data_lost, "a member was decommissioned although its volume is awaited"
    elif command == SWITCH:
        error = cluster.switch("default")
        assert error or not (report.emptied or report.weakened), "a keyspace was switched although data is lost"
    elif command == OUTAGE:
        cluster.world.start("n3")
    elif command == JOIN:
        for name in ("n7", "n8", "n9"):
            cluster.world.join(name, via="n1")
    if command != NOTHING:
        cluster.settle()


def _mount(cluster, fate_of, volumes):
    """Mount the volumes one at a time, beginning with those of the absent members. No volume ends a loss."""
    for name in sorted(fate_of, key=lambda name: fate_of[name] != ABSENT):
        if fate_of[name] in (ABSENT, ROLLED_BACK, EMPTY) and name in cluster.world.members():
            was_lost = cluster.report.is_data_lost
            cluster.mount(name, volumes[name])
            cluster.settle()
            assert cluster.has_given_up or cluster.report.is_data_lost or not was_lost, "a loss has ended by itself"


def _return_volumes(cluster, fate_of, volumes):
    """Mount the latest volumes. The consent that follows gives no write up."""
    _mount(cluster, fate_of, volumes)
    cluster.settle()
    _rebuild_diverged(cluster)
    if cluster.report.is_data_lost:
        cluster.accept_loss()
        _rebuild_diverged(cluster)
    assert cluster.has_given_up or not cluster.absent_keys(), "the volumes have not brought all writes back"


def _rebuild_diverged(cluster):
    """A node whose Raft group has continued without some of its writes keeps them aside. The manual rebuilds it."""
    if diverged := [name for name in cluster.up() if cluster.node(name).links.is_diverged]:
        assert cluster.has_given_up, "a group has continued without consent"
        cluster.start_empty(*diverged)
        cluster.settle()


def _accept(cluster, fate_of):
    cluster.start_empty(*(name for name, fate in fate_of.items() if fate == ABSENT))
    cluster.settle()
    cluster.check_report()
    cluster.accept_loss()
