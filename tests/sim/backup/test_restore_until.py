"""``kvbus restore --until``: the state that it gives, the options that it works with, and the times that it refuses."""

import re
from base64 import urlsafe_b64decode

import pytest
from typer.testing import CliRunner

from kvbus.backup import archiver, procedure
from kvbus.backup.capacity import Capacity
from kvbus.backup.page_writer import PageWriter
from kvbus.backup.periods import find_periods
from kvbus.cli.main import app
from kvbus.core.backup.marker import MARKER_KEY
from kvbus.errors import Unauthorized
from kvbus.sim.clock import true_time_ms
from kvbus.system.time_text import utc_text
from tests.sim.support.recovery import Site, latest_time, new_cluster

GOOD = {"order/{anna}": "2", "user/{anna}": "1", "new/{anna}": "2", "order/{ben}": "2"}


@pytest.fixture
def site(tmp_path, monkeypatch):
    """A backup, the writes that lead to ``GOOD`` at ``site.good_at``, and a mistake. No change is archived yet."""
    site = Site(new_cluster(), tmp_path, monkeypatch)
    client = site.client
    client.put_many(dict.fromkeys(["order/{anna}", "user/{anna}", "old/{anna}", "order/{ben}"], "1"))
    site.backup = site.back_up()
    client.txn(put={"order/{anna}": "2", "new/{anna}": "2"}, delete=["old/{anna}"])
    client.put("order/{ben}", "2")
    site.good_at = site.moment()
    client.put_many(dict.fromkeys(["order/{anna}", "extra/{anna}", "order/{ben}"], "bad"))
    client.delete("user/{anna}")
    return site


@pytest.mark.parametrize("is_archived", [False, True])
def test_tenant_is_restored_in_place_and_the_others_keep_their_writes(site, is_archived):
    if is_archived:
        site.archive()
    result = site.restore("--until", site.good_at, "--ks", "app", "--tag", "anna", "--exact", "--yes")
    assert site.contents() == GOOD | {"order/{ben}": "bad"}
    assert f"app: the state before {site.good_at} (" in result.stderr
    assert "2 keys will be set back" in result.stderr
    assert "1 key that the recovered state lacks will be deleted" in result.stderr
    assert utc_text(result.keyspaces["app"]["time_ms"]) == site.good_at
    assert site.world.keyspace("app").rev_base == 0


def test_prefix_and_partitions_select_among_the_changed_keys(site):
    assert site.state_at(site.good_at) == GOOD
    assert site.state_at(site.good_at, "--prefix", "new/") == {"new/{anna}": "2"}
    site.client.delete_many(site.contents())
    partition = site.world.partition_of("app", b"{ben}")
    assert partition != site.world.partition_of("app", b"{anna}")
    site.restore("--until", site.good_at, "--ks", "app", "--if-absent", "--partitions", str(partition))
    assert site.contents() == {"order/{ben}": "2"}


def test_parts_find_a_collection_that_only_the_changes_have(site):
    tickets = site.client.collection("ticket/", hash_tag=True)
    tickets.put((7, 1), "good")
    moment = site.moment()
    tickets.delete((7, 1))
    site.restore("--until", moment, "--ks", "app", "--prefix", "ticket/", "--parts", "[7]")
    assert tickets.get((7, 1)) == "good"


def test_time_may_have_an_offset(site):
    hour = int(site.good_at[11:13])
    assert site.state_at(f"{site.good_at[:11]}{hour + 1:02}{site.good_at[13:-1]}+01:00") == GOOD


@pytest.mark.parametrize("text", ["yesterday", "2026-13-01", "14:05", "0001-01-01T00:00+01:00"])
def test_invalid_time_is_refused_with_examples(tmp_path, monkeypatch, text):
    assert "2026-12-25T14:05:30" in Site(None, tmp_path, monkeypatch).restore("--until", text, code=2).output


@pytest.mark.parametrize("placement", ["tags", "one"])
def test_cursor_lists_the_omitted_changes(tmp_path, monkeypatch, placement):
    site = Site(new_cluster(placement=placement), tmp_path, monkeypatch)
    site.back_up()
    site.client.put("{anna}", "included")
    moment = site.moment()
    site.client.put_many({"{anna}": "omitted", "{ben}": "omitted"})
    cursor = site.restore("--until", moment, "--ks", "app", "--into", "copy").keyspaces["copy"]["cursor"]
    with site.client.changes(after=urlsafe_b64decode(cursor)) as feed:
        changes = [(each.key, each.value) for each in next(feed).changes]
    assert sorted(changes) == [(b"{anna}", b"omitted"), (b"{ben}", b"omitted")]


def test_new_cluster_gets_the_latest_archived_state_by_default(site):
    site.world.client().put("ap", "later")
    site.archive()
    expected = site.contents()
    site.client.put("{anna}", "not archived")
    site.replace_cluster()
    result = site.restore()
    assert site.all_contents() == {"app": expected, "default": {}}
    assert f"default: the state of backup {site.backup}, without later changes" in result.stderr


def back_up_without_a_cut(site, monkeypatch):
    """Take a backup that changes cannot continue, as the command of version 0.11.0 does."""
    with monkeypatch.context() as patch:
        patch.setattr(procedure, "_cut", lambda *_: None)
        return site.back_up()


@pytest.mark.parametrize("until", ["time", "end", None])
def test_newer_backup_without_a_cut_does_not_hide_archived_changes(site, monkeypatch, until):
    newer = back_up_without_a_cut(site, monkeypatch)
    site.client.put("{anna}", "later")
    expected, moment = site.contents(), site.moment()
    site.archive()
    site.replace_cluster()
    arguments = ["--until", moment if until == "time" else until] if until else []
    assert f"--at {site.backup} --until {moment if until == 'time' else 'end'}," in site.refusal(*arguments)
    site.restore("--at", newer, "--ks", "app", "--into", "alone")
    assert site.state_at(moment, "--at", site.backup) == expected == site.contents("alone") | {"{anna}": "later"}


def test_own_cluster_is_not_advised_to_restore_its_present_state(site, monkeypatch):
    back_up_without_a_cut(site, monkeypatch)
    site.client.put("{anna}", "mistake")
    site.archive()
    assert f"--at {site.backup} --until TIME," in site.refusal("--ks", "app", "--exact", "--yes")


def test_time_of_a_loss_that_selects_a_backup_without_a_cut_names_the_earlier_backup(site, monkeypatch):
    back_up_without_a_cut(site, monkeypatch)
    site.client.put("{anna}", "later")
    site.archive()
    lost_at = site.moment()
    site.replace_cluster()
    assert f"--at {site.backup} --until end," in site.refusal("--at", lost_at, "--until", "end")


def test_backup_that_had_not_ended_by_the_time_is_not_advised(site, monkeypatch):
    too_early = utc_text(site.manifests[0].taken_at_ms - 1)
    newer = back_up_without_a_cut(site, monkeypatch)
    site.client.put("{anna}", "later")
    site.archive()
    assert f"backup {newer} ended after {too_early}; omit --at" in site.refusal("--at", newer, "--until", too_early)


def test_advice_that_repeats_the_keyspace_can_be_added_to_a_command_with_into(site):
    assert site.state_at(site.good_at, "--ks", "app") == GOOD


def test_earlier_backup_whose_archive_ends_before_the_newer_one_is_not_advised(site):
    site.archive()
    site.client.admin("keyspace", {"name": "app", "history_ms": 0})
    site.world.timeline.run(5)
    site.client.put("{anna}", "only in the newer backup")
    site.back_up()
    moment = site.moment()
    site.replace_cluster()
    for until in (moment, "end"):
        assert site.backup not in site.refusal("--until", until, "--ks", "app")


def test_backup_without_a_cut_is_restored_if_no_later_change_is_archived(site, monkeypatch):
    back_up_without_a_cut(site, monkeypatch)
    expected = site.contents()
    site.replace_cluster()
    site.restore()
    assert site.contents() == expected


def test_at_selects_the_backup_alone_and_names_the_later_time(site):
    site.archive()
    result = site.restore("--at", site.backup, "--ks", "app", "--into", "copy")
    assert set(site.contents("copy").values()) == {"1"}
    assert site.state_at(re.search(r"--until reach (\S+)", result.stderr)[1]) == site.contents()


def test_own_cluster_needs_a_time(site):
    site.archive()
    assert "--until TIME" in site.refusal("--ks", "app", "--overwrite")
    assert site.state_at("end") == site.contents()


def test_candidates_do_not_offer_the_present_state_of_the_target(site):
    site.client.delete_many(site.contents())
    site.back_up()
    output = site.refusal()
    assert "while it was empty" in output
    assert "--until end" not in output


def test_exact_restore_needs_disk_space_only_for_the_keys_that_differ(site, monkeypatch):
    sizes = []
    monkeypatch.setattr(Capacity, "check_disks", lambda self: sizes.append(self.size_bytes[False]))
    values = {f"{{anna}}{number}": "x" * 1000 for number in range(20)}
    site.client.put_many(values)
    undo = ("--until", site.moment(), "--ks", "app", "--exact", "--yes")
    site.client.put("{anna}0", "bad")
    site.restore(*undo)
    site.client.delete_many(values)
    site.restore(*undo)
    site.restore(*undo, "--into", "copy")
    assert [each // 1000 for each in sizes] == [1, 20, 20]


def test_future_and_early_times_are_refused(site):
    now_ms = true_time_ms(site.world.timeline)
    assert "is in the future" in site.refusal("--until", utc_text(now_ms + 3_600_000))
    assert "the earliest possible time is" in site.refusal("--until", utc_text(now_ms - 3_600_000))


@pytest.mark.parametrize(
    "options", [["--ks", "default", "--into", "copy"], ["--overwrite"], ["--exact", "--yes"]], ids=len
)
def test_keyspace_without_a_history_is_not_set_back_to_the_backup_unasked(site, options):
    assert "has no history of default" in site.refusal("--until", site.good_at, *options)


def test_time_after_the_archive_is_refused_with_the_latest_one(site):
    site.archive()
    expected, lost_at = site.contents(), site.moment()
    site.replace_cluster()
    output = site.refusal("--until", lost_at)
    assert "no later changes are archived" in output
    assert site.state_at(latest_time(output)) == expected


@pytest.mark.parametrize("until", ["time", "end", None])
@pytest.mark.parametrize(("fault", "message"), [("missing", "has a gap"), ("damaged", "is corrupt")])
def test_missing_or_damaged_object_is_refused(site, fault, message, until):
    states = []
    for value in "abc":
        site.client.put("{anna}", value)
        moment = site.moment()
        site.archive()
        states.append(site.contents())
    broken = site.objects[-2]
    broken.unlink() if fault == "missing" else broken.write_bytes(broken.read_bytes()[:-1])
    arguments = ["--until", moment if until == "time" else until] if until else []
    if until == "time":
        assert site.state_at(moment) == states[-1], "the cluster's own history fills the gap"
    site.replace_cluster()
    output = site.refusal(*arguments)
    assert message in output
    assert site.state_at(latest_time(output)) == states[0]


def test_verification_does_not_promise_a_period_with_a_damaged_object(site):
    def verify():
        return CliRunner().invoke(app, ["backups", str(site.folder), "--verify"]).stdout

    site.archive()
    assert re.search(r"app can be restored to any time from \S+ to \S+$", verify())
    site.objects[-1].write_bytes(b"damaged")
    assert "unless the restore needs a damaged or missing object" in verify()


def test_refusal_of_the_present_state_names_the_keyspace_of_the_backup(site):
    site.archive()
    assert "changes of app are archived" in site.refusal("--ks", "app", "--into", "copy")


def archive_with_an_unavailable_group(site, monkeypatch):
    """End the archive with an object that lacks one Raft group, and return a time shortly before the archive's end."""

    def archive_groups(is_available):
        def read_available(*arguments):
            changes = yield from read_changes(*arguments)
            return {group: each for group, each in changes.items() if is_available(group)}

        monkeypatch.setattr(archiver, "read_changes", read_available)
        site.archive()

    read_changes, (lost, *_) = archiver.read_changes, site.manifests[-1].keyspaces["app"].cut.positions
    site.archive()
    site.client.put_many({f"{{{number}}}": "in every group" for number in range(20)})
    before_the_end = site.moment()
    archive_groups(lambda group: group == lost)
    site.world.timeline.run(30)
    archive_groups(lambda group: group != lost)
    return before_the_end


def test_listed_times_are_restored_although_a_raft_group_was_unavailable_at_the_end(site, monkeypatch):
    before_the_end = archive_with_an_unavailable_group(site, monkeypatch)
    expected, (period,) = site.contents(), find_periods(site.repository.store, site.manifests)
    site.replace_cluster()
    for until in (before_the_end, utc_text(period.to_ms), "end"):
        assert site.state_at(until) == expected
    assert latest_time(site.refusal("--until", utc_text(period.to_ms + 1), "--ks", "app")) == utc_text(period.to_ms)
    site.restore()
    assert site.contents() == expected


def test_refusal_names_the_backup_to_which_its_latest_time_applies(site):
    site.archive()
    site.back_up()
    moment = site.moment()
    site.replace_cluster()
    output = site.refusal("--at", site.backup, "--until", moment, "--ks", "app")
    assert f"from backup {site.backup}, the latest possible time is" in output


def test_earlier_backup_can_be_the_base(site):
    site.back_up()
    moment = site.moment()
    for stored in set(site.manifests[-1].objects) - set(site.manifests[0].objects):
        (site.folder / "objects" / stored.name).unlink()
    assert "choose an earlier backup with --at" in site.refusal("--until", moment, "--ks", "app", "--into", "copy")
    assert site.state_at(moment, "--at", site.backup) == site.contents()


def test_time_that_has_occurred_twice_is_refused(site):
    clock = site.world.processes["n1"].clock
    clock.jump_ms(30_000)
    site.world.timeline.run(2)
    site.client.put("{anna}", "from the future")
    clock.jump_ms(-30_000)
    site.world.timeline.run(2)
    site.client.put("{anna}", "after the correction")
    moment = site.moment()
    site.client.put("{anna}", "later")
    site.archive()
    assert "time went back" in site.refusal("--until", moment, "--ks", "app", "--into", "copy")


def test_write_with_a_time_in_the_future_is_not_omitted_silently(tmp_path, monkeypatch):
    site = Site(world := new_cluster(3), tmp_path, monkeypatch)
    site.client.put("{anna}", "1")
    site.back_up()
    before = site.moment()
    site.archive()
    for name in world.names:
        world.kill(name)
    world.processes["n3"].clock.jump_ms(3_600_000)
    world.start("n2"), world.start("n3")
    world.timeline.run(8)
    site.client.put("{anna}", "2")
    world.start("n1")
    world.processes["n3"].clock.jump_ms(-3_600_000)
    world.timeline.run(15)
    arguments = ("--until", site.moment(), "--ks", "app", "--into", "copy")
    assert "is unknown" in site.refusal(*arguments), "the cluster's own history shows it"
    site.archive()
    assert "is unknown" in site.refusal(*arguments), "the archive shows it"
    assert (site.state_at(before), site.state_at("end")) == ({"{anna}": "1"}, {"{anna}": "2"})


def test_interrupted_restore_continues_with_its_own_time(site, monkeypatch):
    async def fail(self, page):
        raise Unauthorized("the credentials were revoked")

    site.archive()
    source, expected = site.world, site.contents()
    site.replace_cluster()
    with monkeypatch.context() as patch:
        patch.setattr(PageWriter, "write", fail)
        assert "run the same command again" in site.restore(code=1).output
    target, site.world = site.world, source
    site.client.delete("order/{anna}")
    site.archive()
    site.world = target
    site.restore()
    assert site.contents() == expected
    assert not site.client.get(MARKER_KEY).values


def test_time_whose_changes_were_deleted_does_not_give_the_last_backup_of_a_dropped_keyspace(site):
    site.client.admin("keyspace", {"name": "gone", "mode": "cp"})
    site.world.timeline.run(2)
    spared = site.back_up()
    site.client.admin("drop_keyspace", {"name": "gone"})
    site.client.put("order/{anna}", "later")
    moment = site.moment()
    site.back_up("--keep", "1")
    site.replace_cluster()
    for arguments in (["--until", moment], ["--at", moment], ["--at", spared]):
        assert f"--keep has reduced backup {spared} to dropped keyspaces (gone)" in site.refusal(*arguments)
    assert "has no keyspace 'app'" in site.refusal("--at", spared, "--ks", "app")
    assert site.restore("--at", spared, "--ks", "gone").keyspaces.keys() == {"gone"}


def test_dropped_copy_does_not_hide_that_the_other_keyspaces_reach_a_time(site):
    site.restore("--until", site.moment(), "--ks", "app", "--into", "copy")
    site.world.timeline.run(2)
    site.back_up()
    site.client.admin("drop_keyspace", {"name": "copy"})
    site.client.put("order/{anna}", "later")
    moment, expected = site.moment(), site.contents()
    site.archive()
    site.replace_cluster()
    advice = re.search(r"; (--ks app) can reach that time, and (.*?) without --until", site.refusal("--until", moment))
    site.restore("--until", moment, *advice[1].split())
    assert site.contents() == expected
    assert site.restore(*advice[2].split()).keyspaces.keys() == {"default"}
