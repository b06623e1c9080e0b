"""The table of :mod:`tests.sim.lost_data_table` for every kind of cluster, with an operator's command during the loss.

Three of six members hold the same partitions, and each of them gets a fate. The other three can decide changes. The
oracle does not depend on the modes of the keyspaces:

1. The returning volumes bring back every acknowledged write, unless the operator has given it up.
2. No acknowledged CP key is reported as absent without an operator's consent.
3. The cluster reports missing writes, and reports no loss beside an intact majority or after the volumes are back.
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
from tests.sim.backups import perform
from tests.sim.lost_data_table import ABSENT, ACCEPT, BEHIND, EMPTY, ENDINGS, FATES, INTACT, RETURN, ROLLED_BACK
from tests.sim.operated_cluster import OperatedCluster

ONLY_AP, FORMER_CP, MIXED = KINDS = ("only_ap", "former_cp", "mixed")
REMOVE, FORCE, DECOMMISSION, SWITCH, JOIN = COMMANDS = ("remove", "force", "decommission", "switch", "join")
NOTHING = "nothing"
_FATES = list(combinations_with_replacement(FATES, 3))
_LOSSES = [fates for fates in _FATES if sum(fate in (ROLLED_BACK, EMPTY, ABSENT) for fate in fates) >= 2]
CASES = [*product((ONLY_AP, FORMER_CP), _FATES, [NOTHING], ENDINGS), *product(KINDS, _LOSSES, COMMANDS, [RETURN])]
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
        report = self.report
        is_reported = report.is_data_lost or report.weakened
        assert self.has_given_up or is_reported or not self.absent_keys(), "writes are missing without a report"


def run_case(kind, fates, command, ending):
    cluster, fate_of = Cluster(kind), dict(zip(OWNERS, fates, strict=True))
    volumes, good = _apply_fates(cluster, fate_of)
    if sum(fate in (INTACT, BEHIND, ABSENT) for fate in fates) >= 2:
        assert not cluster.report.epoch, "the guard has misfired"
    if kind == MIXED:
        assert cluster.read("other")[0] == 0, "lost CP keys are reported as absent"
    _run_command(cluster, command, fate_of)
    if all(name in cluster.up() for name in cluster.world.members()):
        cluster.check_report()
    if cluster.has_given_up and not cluster.unready():
        assert not cluster.report.refused, "a group waits although the operator has consented"
    cluster.check_retention(good)
    fate_of = {name: fate for name, fate in fate_of.items() if name in cluster.world.members()}
    if ending == ACCEPT:
        _accept(cluster, fate_of)
        cluster.check_retention(good)
    else:
        _return_volumes(cluster, fate_of, volumes)
    cluster.await_rebalance()
    cluster.await_ready()
    assert not cluster.report.is_data_lost, "the report has outlived the loss"
    assert not cluster.write(), "the cluster serves in the end"


def _apply_fates(cluster, fate_of):
    """Write, and restart the owners according to their fates. Return their latest volumes and a complete backup."""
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
    for name in fate_of:
        world.kill(name)
    volumes = {name: world.take_image(name) for name in fate_of}
    for name, fate in fate_of.items():
        if fate != ABSENT:
            cluster.mount(name, {ROLLED_BACK: images[name], EMPTY: MemoryDisk()}.get(fate, volumes[name]))
    cluster.settle()
    return volumes, good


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
        assert error or not report.emptied, "a keyspace was switched although its volumes are awaited"
        # The note that writes may be lost refuses nothing, so the operator has chosen the rebuilt replicas.
        cluster.has_given_up = not error and bool(report.weakened)
    elif command == JOIN:
        for name in ("n7", "n8", "n9"):
            cluster.world.join(name, via="n1")
    if command != NOTHING:
        cluster.settle()


def _return_volumes(cluster, fate_of, volumes):
    """Mount the latest volumes one at a time, beginning with those of the absent members."""
    for name in sorted(fate_of, key=lambda name: fate_of[name] != ABSENT):
        if fate_of[name] in (ABSENT, ROLLED_BACK, EMPTY) and name in cluster.world.members():
            cluster.mount(name, volumes[name])
            cluster.settle()
    cluster.settle()
    _rebuild_diverged(cluster)
    if cluster.has_given_up and cluster.report.refused:
        # The outdated volumes have displaced a majority of a group that had continued.
        assert not cluster.admin("accept_loss")
        cluster.settle()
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
    assert not cluster.admin("accept_loss")
    cluster.settle()
    assert cluster.report.stats()["incomplete_partitions"] == 0
