"""A table of other features, and of what each means for a restore to a point in time.

Each row begins after a backup and a write that only the history has.
"""

import re

import pytest

from kvbus.backup.archive import Archive
from kvbus.backup.page_writer import PageWriter
from kvbus.core.authorization import Grant
from kvbus.errors import Unauthorized
from kvbus.sim.disk import MemoryDisk
from kvbus.system.time_text import utc_text
from tests.sim.support.node_requests import ask
from tests.sim.support.recovery import HISTORY_MS, Site, latest_time, new_cluster
from tests.unit.cli.invocation import init

pytestmark = pytest.mark.tier("data")

ROWS = []
FIRST = {"{a}saved": "1", "{a}changed": "1"}
INTO_COPY = ("--ks", "app", "--into", "copy")


def row(nodes=1):
    def add(check):
        ROWS.append(pytest.param(check, nodes, id=check.__name__))
        return check

    return add


def write(site, value):
    """Change a key, and return a moment afterwards with the keyspace's contents."""
    site.client.put("{a}changed", value)
    return site.moment(), site.contents()


def restart_all(site, prepare):
    world = site.world
    for name in world.names:
        world.kill(name)
    world.skip_directory_wait()
    for name in world.names:
        prepare(name)
    world.timeline.run(20)


@row()
def retention(site, monkeypatch):
    early, _ = write(site, "2")
    site.archive()
    objects = site.objects
    site.back_up("--keep", "1")
    assert not objects[0].exists()
    late, expected = write(site, "3")
    site.archive()
    site.replace_cluster()
    assert "no backup had ended" in site.refusal("--until", early)
    assert site.state_at(late) == expected


@row()
def lost_history(site, monkeypatch):
    site.archive()
    in_gap, _ = write(site, "trimmed")
    site.world.timeline.run(HISTORY_MS / 1000 + 15)
    site.back_up()
    later, expected = write(site, "3")
    output = site.refusal("--until", in_gap, *INTO_COPY)
    assert "the cluster's history does not continue" in output
    assert site.state_at(latest_time(output)) == FIRST
    assert site.state_at(later) == expected


@row(nodes=3)
def adoption(site, monkeypatch):
    before, _ = write(site, "1")
    site.archive()
    restart_all(site, lambda name: (site.world.adopt(name, "monday"), site.world.start(name)))
    assert "cannot reach" in site.refusal("--until", site.moment(), *INTO_COPY)
    site.follow(5)
    later, expected = write(site, "2")
    site.archive()
    assert len({each.parent for each in site.objects}) == 2
    assert (site.state_at(before), site.state_at(later)) == (FIRST, expected)


@row(nodes=3)
def lost_data(site, monkeypatch):
    world = site.world
    site.archive()
    restart_all(site, lambda name: world.start(name) if name == "n1" else world.roll_back(name, MemoryDisk()))
    assert ask(world, "n1", "admin.accept_loss", epoch=world.topology.epoch)["ok"]
    world.timeline.run(10)
    site.client.delete_many(FIRST)
    refill = ("--at", site.manifests[0].name, "--until", "end", "--if-absent", "--ks", "app", "--partitions", "0-3")
    site.follow(5)
    site.restore(*refill)
    assert site.contents() == FIRST


@row()
def rollback_without_adoption(site, monkeypatch):
    world = site.world
    world.timeline.run(3)
    image = world.take_image("n1")
    for number in range(20):
        undone_at, undone = write(site, f"undone {number}")
    highest_rev = site.client.get("{a}changed").rev
    site.archive()
    restart_all(site, lambda name: world.roll_back(name, image))
    site.client.put("{a}other", "after the rollback")
    assert "cannot reach" in site.refusal("--until", site.moment(), *INTO_COPY)
    site.follow(5)
    later, expected = write(site, "2")
    assert site.state_at(later) == expected
    site.restore("--until", undone_at, "--ks", "app", "--exact", "--yes")
    assert site.contents() == undone
    assert site.client.get("{a}changed").rev > highest_rev, "the revisions that were undone are not issued again"


@row()
def dropped_keyspace(site, monkeypatch):
    site.archive()
    site.client.admin("drop_keyspace", {"name": "app"})
    dropped_at = site.moment()
    site.back_up()
    site.restore("--until", latest_time(site.refusal("--until", site.moment(), "--ks", "app")), "--ks", "app")
    assert site.contents() == FIRST
    assert "cannot reach" in site.refusal("--until", dropped_at, *INTO_COPY)


@row()
def replaced_cluster(site, monkeypatch):
    site.archive()
    site.replace_cluster(has_app=True)
    site.follow(5)
    assert len(site.manifests) == 2, "the follower has backed up the empty cluster"
    offer = re.search(r"app is archived until \S+; restore it with (.*)", site.refusal())[1]
    site.restore(*offer.split())
    assert site.contents() == FIRST


@row()
def new_keyspace(site, monkeypatch):
    site.restore("--until", site.moment(), *INTO_COPY)
    moment = site.moment()
    assert "has no keyspace 'copy'" in site.refusal("--until", moment, "--ks", "copy", "--into", "other")
    assert "lacks copy" in site.restore("--until", moment, "--if-absent").stderr
    site.world.timeline.run(2)
    site.back_up()
    site.restore("--until", site.moment(), "--ks", "copy", "--into", "other")
    assert site.contents("other") == FIRST


@row()
def earlier_restore(site, monkeypatch):
    async def fail(self, page):
        raise Unauthorized("the credentials were revoked")

    undo = ("--until", site.moment(), "--ks", "app", "--exact", "--yes")
    write(site, "bad")
    with monkeypatch.context() as patch:
        patch.setattr(PageWriter, "write", fail)
        site.restore(*undo, code=1)
    during = site.moment()
    site.back_up(code=1)
    site.restore(*undo)
    assert "was unfinished at that time" in site.refusal("--until", during, *undo[2:])
    assert "degraded" in site.restore("--until", during, *INTO_COPY).stderr
    assert "degraded" not in site.restore("--until", site.moment(), *undo[2:]).stderr


@row()
def expiry(site, monkeypatch):
    client = site.client
    client.put_many({"{a}expired": "1", "{a}extended": "1", "{a}persisted": "1"}, ttl_ms=10_000)
    site.back_up()
    client.put("{a}new", "1", ttl_ms=10_000)
    client.touch("{a}new", 600_000), client.touch("{a}extended", 600_000), client.touch("{a}persisted", None)
    touched_at, moment = site.world.timeline.now, site.moment()
    site.world.timeline.run(15)
    site.restore("--until", moment, *INTO_COPY)
    entries = site.world.client(keyspace="copy").scan(with_values=True, with_ttl=True)
    ttls_ms = {each.key.decode(): each.ttl_ms for each in entries if each.key.decode() not in FIRST}
    remaining_ms = pytest.approx(600_000 - 1000 * (site.world.timeline.now - touched_at), abs=500)
    assert ttls_ms == {"{a}new": remaining_ms, "{a}extended": remaining_ms, "{a}persisted": None}


@row()
def roles(site, monkeypatch):
    def deny(self, name):
        raise PermissionError("the job may only write")

    Grant("operator", "admin", ["app"]).check("admin.changes", {"ks": "app"})
    with pytest.raises(Unauthorized):
        Grant("application", "write", ["app"]).check("admin.changes", {"ks": "app"})
    monkeypatch.setattr(Archive, "read", deny)
    latest = site.back_up("--keep", "1", code=1)
    assert len(site.manifests) == 2
    site.restore("--at", latest, *INTO_COPY)
    assert site.contents("copy") == FIRST


@row()
def generated_deployment(site, monkeypatch):
    init(site.folder / "machines", "a=db1", "--insecure", "--backup-to", str(site.folder))
    service = (site.folder / "machines/a/kvbus-archive.service").read_text(encoding="utf-8")
    assert " --follow\n" in service
    assert "Restart=always" in service


@row()
def alerts(site, monkeypatch):
    site.follow(4)
    archived_ms = site.world.processes["n1"].node.metrics.last_archive_ms["app"]
    site.replace_cluster()
    assert site.state_at(utc_text(archived_ms)) == FIRST, "the time in the metric can be restored"


@pytest.mark.parametrize(("check", "nodes"), ROWS)
def test_recovery_with(check, nodes, tmp_path, monkeypatch):
    site = Site(new_cluster(nodes), tmp_path, monkeypatch)
    site.client.put("{a}saved", "1")
    site.back_up()
    site.client.put("{a}changed", "1")
    check(site, monkeypatch)
