"""``kvbus restore`` does not silently select a backup or a state that holds less than the operator has asked for."""

from dataclasses import replace

import pytest

from tests.sim.support.recovery import Site, new_cluster


@pytest.fixture
def site(tmp_path, monkeypatch):
    site = Site(new_cluster(), tmp_path, monkeypatch)
    site.client.put("{anna}", "old")
    site.world.client().put("cart", "apple")
    site.backup = site.back_up()
    return site


def test_backup_of_some_keyspaces_does_not_hide_the_others(site):
    partial = [site.back_up("--ks", "app") for _ in range(3)][-1]
    lost_at = site.moment()
    site.replace_cluster()
    for arguments in ([], ["--until", "end"], ["--at", lost_at, "--until", "end"]):
        output = site.refusal(*arguments)
        assert f"backup {partial} was taken with --ks, and lacks default" in output
        assert f"  {site.backup}  taken" in output
    site.restore("--ks", "app", "--into", "copy")
    assert site.restore("--at", partial).keyspaces.keys() == {"app"}


def test_time_does_not_give_older_values_of_a_keyspace_without_a_history(site):
    site.client.put("{anna}", "new")
    moment = site.moment()
    site.archive()
    site.replace_cluster()
    assert f"by adding --at {site.backup}" in site.refusal("--until", moment, "--if-absent")
    site.restore("--until", moment, "--at", site.backup)
    assert site.all_contents() == {"app": {"{anna}": "new"}, "default": {"cart": "apple"}}


def test_time_does_not_select_the_backup_of_another_cluster(site):
    production = site.world
    site.replace_cluster()
    site.world.client().put("test", "data")
    site.back_up()
    moment, site.world = site.moment(), production
    assert "the target has one of its own" in site.refusal("--at", moment, "--ks", "default", "--if-absent")


def test_first_backup_after_a_loss_must_be_named(site):
    later = site.back_up()
    site.repository.write_manifest(replace(site.manifests[-1], loss_epoch=7))
    arguments = ("--ks", "default", "--into", "copy")
    assert "the first one after a loss of data" in site.refusal("--at", site.moment(), *arguments)
    assert f"{site.backup} is the last complete backup" in site.restore("--at", later, *arguments).stderr
