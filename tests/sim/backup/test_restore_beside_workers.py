"""Each job of a restored state takes effect once, and the jobs of other tenants do not wait for a restore."""

import json

import pytest
from typer.testing import CliRunner

from kvbus import LeaseLost, NoQuorum, Unauthorized
from kvbus.backup import restore
from kvbus.backup.page_writer import PageWriter
from kvbus.cli.main import app
from kvbus.core.backup.marker import MARKER_KEY
from tests.sim.support.recovery import Site, new_cluster
from tests.sim.support.saved_keyspace import client_of

TICKETS = [("acme", number) for number in range(6)]


def pay_all(client):
    """Run the due jobs, each of which adds its value to the tenant's total."""
    queue = client.queue("job/", int)
    while job := queue.claim():

        def pay(t, job=job):
            t.put(key := f"paid/{{{job.tag}}}", str(int(t.get(key) or 0) + job.value))
            job.ack(t)

        client.transact(pay)


def leave_unfinished(site, monkeypatch, *options):
    async def fail(writer, page):
        raise Unauthorized("the credentials were revoked")

    with monkeypatch.context() as patch:
        patch.setattr(PageWriter, "write", fail)
        site.restore("--ks", "app", *options, code=1)


@pytest.mark.parametrize("options", [["--exact", "--yes"], ["--overwrite"], ["--if-absent"]], ids=lambda each: each[0])
def test_job_that_runs_as_soon_as_it_can_keeps_its_effect(tmp_path, monkeypatch, options):
    def work():
        while job := queue.claim():
            with job:
                tickets.put(("acme", job.value), f"{tickets.get(('acme', job.value))}, done")
                client.put(f"mail/{{acme}}{job.value}", "sent")

    async def write_and_work(writer, page):
        await write(writer, page)
        work()

    site, write = Site(new_cluster(), tmp_path, monkeypatch), PageWriter.write
    client = site.client
    tickets, queue = client.collection("ticket/", str, hash_tag=True), client.queue("job/", int)
    # The restore reads the backup before the later changes, so it meets the jobs before their tickets.
    for _, number in TICKETS:
        queue.put(number, tag="acme")
    site.back_up()
    tickets.put_many(dict.fromkeys(TICKETS, "open"))
    moment = site.moment()
    tickets.clear(("acme",))
    client.delete_many([each.key for each in client.scan("job/")])
    monkeypatch.setattr(restore, "_PAGES_IN_FLIGHT", 1)
    monkeypatch.setattr(PageWriter, "write", write_and_work)
    result = site.restore("--until", moment, "--ks", "app", "--tag", "acme", *options)
    site.world.timeline.run(1)
    work()
    assert result.keyspaces["app"]["restored"] == 2 * len(TICKETS)
    assert dict(tickets.items()) == dict.fromkeys(TICKETS, "open, done")
    assert len([*client.scan("mail/")]) == len(TICKETS)


@pytest.mark.parametrize("option", ["--if-absent", "--overwrite"])
def test_job_that_may_have_been_finished_is_restored_as_set_aside(tmp_path, monkeypatch, option):
    site = Site(new_cluster(), tmp_path, monkeypatch)
    client, queue = site.client, site.client.queue("job/", int)
    queue.put(100, tag="acme"), queue.put(1, tag="acme", delay_ms=30_000)
    name = site.back_up()
    pay_all(client)
    result = site.restore("--at", name, "--ks", "app", "--tag", "acme", option)
    assert result.keyspaces["app"]["set_aside"] == 1
    assert "app: 1 missing job is now set aside" in result.stderr
    site.restore("--at", name, "--ks", "app", "--tag", "acme", option)
    site.world.timeline.run(30)
    pay_all(client)
    assert client.get("paid/{acme}").value == b"101"
    (failed,) = queue.failed()
    assert (failed.value, "may have been finished" in failed.error) == (100, True)


def test_restore_of_a_drained_queue_sets_its_jobs_aside(tmp_path, monkeypatch):
    site = Site(new_cluster(), tmp_path, monkeypatch)
    site.client.queue("job/", int).put(100, tag="acme")
    name = site.back_up()
    pay_all(site.client)
    site.restore("--at", name, "--ks", "app", "--prefix", "job/", "--if-absent")
    pay_all(site.client)
    assert site.client.get("paid/{acme}").value == b"100"


@pytest.mark.parametrize("options", [[], ["--overwrite"]])
def test_repeated_restore_spares_a_keyspace_that_was_finished_separately(tmp_path, monkeypatch, options):
    async def fail(writer, page):
        raise Unauthorized("the credentials were revoked")

    site = Site(new_cluster(), tmp_path, monkeypatch)
    site.client.put("key", "old"), site.client.put("key", "old", keyspace="default")
    site.back_up()
    site.replace_cluster()
    with monkeypatch.context() as patch:
        patch.setattr(PageWriter, "write", fail)
        site.restore(*options, code=1)
    site.restore("--ks", "default", "--overwrite")
    site.client.put("key", "new", keyspace="default")
    assert "select only them with --ks app" in site.restore(*options, code=1).output
    site.restore("--ks", "app", *options)
    assert [site.client.get("key", keyspace=name).value for name in ("app", "default")] == [b"old", b"new"]


def test_exact_restore_brings_back_a_finished_job_and_undoes_its_work(tmp_path, monkeypatch):
    site = Site(new_cluster(), tmp_path, monkeypatch)
    client = site.client
    client.queue("job/", int).put(100, tag="acme")
    name = site.back_up()
    pay_all(client)
    assert "set_aside" not in site.restore("--at", name, "--ks", "app", "--exact", "--yes").keyspaces["app"]
    assert not client.exists("paid/{acme}")
    pay_all(client)
    assert client.get("paid/{acme}").value == b"100"


@pytest.mark.parametrize("retry_writes", [False, True])
@pytest.mark.parametrize("selection", ["--tag", "--partitions"])
def test_worker_pages_past_fenced_jobs(tmp_path, monkeypatch, selection, retry_writes):
    site = Site(new_cluster(), tmp_path, monkeypatch)
    world, client = site.world, client_of(site.world, keyspace="app", retry_writes=retry_writes)
    queue, fenced = client.queue("job/", int), world.partition_of("app", b"{acme}")
    other = next(tag for tag in "abcdefgh" if world.partition_of("app", b"{%b}" % tag.encode()) != fenced)
    client.transact(lambda t: [queue.within(t).put(1, tag="acme") for _ in range(600)])
    running = queue.claim()
    selected = "acme" if selection == "--tag" else str(fenced)
    leave_unfinished(site, monkeypatch, "--at", site.back_up(), selection, selected, "--overwrite")
    started_at = world.timeline.now
    with running:
        pass
    for number in range(3):
        queue.put(number, tag=other)
        with queue.claim() as job:
            assert (job.tag, job.value) == (other, number)
    assert queue.claim() is None
    assert world.timeline.now < started_at + (0.5 if selection == "--tag" else 3)


@pytest.mark.parametrize("retry_writes", [False, True])
def test_late_block_does_not_wait_for_a_fence(tmp_path, monkeypatch, retry_writes):
    site = Site(new_cluster(), tmp_path, monkeypatch)
    timeline = site.world.timeline
    queue = client_of(site.world, keyspace="app", retry_writes=retry_writes).queue("job/", int, lease_ms=5000)
    queue.put(1, tag="acme")
    lost, held, runs = queue.claim(), queue.claim(wait_ms=6000), []
    leave_unfinished(site, monkeypatch, "--at", site.back_up(), "--tag", "acme", "--overwrite")
    timeline.run(6)
    started_at = timeline.now
    with pytest.raises(LeaseLost), lost:
        runs.append(lost)
    with held:
        runs.append(held)
    assert runs == [held]
    assert timeline.now < started_at + 0.2


@pytest.mark.parametrize("selection", ["--tag", "--partitions"])
def test_worker_returns_to_the_skipped_jobs_after_the_fence(tmp_path, monkeypatch, selection):
    site = Site(new_cluster(), tmp_path, monkeypatch)
    client, queue = site.client, site.client.queue("job/", int)
    client.transact(lambda t: [queue.within(t).put(number, tag="acme") for number in range(80)])
    selected = "acme" if selection == "--tag" else str(site.world.partition_of("app", b"{acme}"))
    options = "--at", site.back_up(), selection, selected, "--overwrite"
    leave_unfinished(site, monkeypatch, *options)
    assert queue.claim(wait_ms=2500) is None
    site.restore("--ks", "app", *options)
    assert sorted(queue.claim(wait_ms=3000).value for _ in range(80)) == [*range(80)]


def test_operator_abandons_a_restore_with_the_command_in_the_error(tmp_path, monkeypatch):
    site = Site(new_cluster(), tmp_path, monkeypatch)
    client = site.client
    client.put("{acme}", "1"), client.put("{globex}", "1")
    name = site.back_up()
    for tenant in ("acme", "globex"):
        leave_unfinished(site, monkeypatch, "--at", name, "--tag", tenant, "--exact", "--yes")
    first = site.world.topology.state.fences[0]
    assert first.command == f"kvbus restore {tmp_path} --ks app --at {name} --tag acme --exact"
    for key, keeps_marker in (("{globex}", True), ("{acme}", False)):
        with pytest.raises(NoQuorum) as caught:
            client.put(key, "2")
        arguments = caught.value.message.rpartition("kvbus ")[2].split()
        assert json.loads(CliRunner().invoke(app, [*arguments, "-o", "json"]).stdout)["keyspaces"] == ["app"]
        client.put(key, "2")
        assert client.exists(MARKER_KEY) == keeps_marker
    assert "there is no unfinished restore" in CliRunner().invoke(app, arguments).stderr
