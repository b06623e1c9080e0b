"""A follower records dropped keyspaces, settings and indexes, and replaces a backup that no longer serves."""

import shutil

import pytest
from typer.testing import CliRunner

from kvbus.backup.page_writer import PageWriter
from kvbus.cli.main import app
from kvbus.errors import Unauthorized
from tests.sim.support.recovery import Site, new_cluster

NOTICE_SECONDS = 7


@pytest.fixture
def site(tmp_path, monkeypatch):
    site = Site(new_cluster(), tmp_path, monkeypatch)
    change(site, "keyspace", name="leads", mode="cp")
    site.client.put("{anna}", "1")
    site.backup = site.back_up()
    return site


@pytest.fixture
def changed(site):
    """The follower has seen changes of the definitions between ``site.before`` and ``site.after``."""
    with site.following():
        site.world.timeline.run(2)
        site.before = site.moment()
        change(site, "keyspace", name="leads", value_bytes=5000)
        change(site, "drop_keyspace", name="leads")
        change(site, "keyspace", name="default", availability="quorum", quota_bytes=1 << 30)
        change(site, "keyspace", name="new", mode="ap")
        site.client.queue("mail/", str).claim()
        site.world.timeline.run(NOTICE_SECONDS)
        site.after = site.moment()
    site.archive()
    assert (len(site.manifests), site.warnings) == (1, [])
    return site


def change(site, operation, **fields):
    site.client.admin(operation, fields)
    site.world.timeline.run(NOTICE_SECONDS)


def definitions(site):
    default, names = site.world.keyspace("default"), site.world.client().hello()["keyspaces"]
    return (
        "leads" in names,
        default.availability == "quorum",
        default.quota_bytes,
        len(site.world.keyspace("app").indexes),
    )


@pytest.mark.parametrize("until", [None, "end", "after"])
def test_recovery_gives_the_last_definitions(changed, until):
    changed.replace_cluster()
    result = changed.restore(*(["--until", getattr(changed, until, until)] if until else []))
    assert definitions(changed) == (False, True, 1 << 30, 1)
    assert "it is restored only with --ks leads" in result.stderr
    assert "lacks new;" in result.stderr
    changed.restore("--ks", "leads")
    assert changed.world.keyspace("leads").value_bytes == 5000


@pytest.mark.parametrize(("option", "time"), [("--until", "before"), ("--at", "after")])
def test_earlier_time_and_the_backup_alone_give_the_earlier_definitions(changed, option, time):
    changed.replace_cluster()
    changed.restore(option, getattr(changed, time))
    assert definitions(changed) == (True, False, 0, 0)


def test_definitions_of_another_cluster_are_ignored(site):
    site.replace_cluster()
    site.follow(2)
    assert [*site.folder.glob("definitions/*")]
    assert "leads" in site.restore().keyspaces


def test_interrupted_recovery_continues_without_the_dropped_keyspace(changed, monkeypatch):
    async def fail(self, page):
        raise Unauthorized("the credentials were revoked")

    changed.replace_cluster()
    with monkeypatch.context() as patch:
        patch.setattr(PageWriter, "write", fail)
        changed.restore(code=1)
    changed.back_up(code=1)
    assert changed.restore().keyspaces.keys() == {"app", "default"}


def test_damaged_record_is_reported_until_keep_deletes_it(changed):
    damaged = max(changed.folder.glob("definitions/*"))
    damaged.write_bytes(b"damaged")
    assert f"{damaged.name} is corrupt" in CliRunner().invoke(app, ["backups", str(changed.folder), "--verify"]).stderr
    assert "remove that file" in changed.refusal("--until", "end", "--ks", "app", "--into", "copy")
    changed.back_up("--keep", "1")
    (changed.folder / "manifests" / f"{changed.backup}.manifest").unlink()
    changed.back_up("--keep", "1")
    assert not [*changed.folder.glob("definitions/*")]


def test_keyspace_that_was_added_again_gets_a_backup(site):
    change(site, "drop_keyspace", name="leads")
    with site.following():
        change(site, "keyspace", name="leads", mode="ap")
        site.world.timeline.run(20)
    assert [each.keyspaces["leads"].mode for each in site.manifests] == ["cp", "ap"]


@pytest.mark.parametrize("seconds", [3, NOTICE_SECONDS])
def test_emptied_location_gets_a_backup(site, seconds):
    shutil.rmtree(site.folder)
    with site.following():
        site.world.timeline.run(seconds)
        assert site.manifests
        shutil.rmtree(site.folder)
        site.world.timeline.run(2 * NOTICE_SECONDS)
        site.client.put("{anna}", "2")
        site.world.timeline.run(2)
    site.replace_cluster()
    site.restore()
    assert (len(site.manifests), site.contents()) == (1, {"{anna}": "2"})
