"""A restore overwrites no work that a queue's worker has done for a restored job."""

import pytest

from kvbus.backup import restore
from kvbus.backup.page_writer import PageWriter
from tests.sim.support.recovery import Site, new_cluster

TICKETS = [("acme", number) for number in range(6)]


@pytest.mark.parametrize("options", [["--exact", "--yes"], ["--overwrite"], ["--if-absent"]], ids=lambda each: each[0])
def test_job_that_runs_as_soon_as_it_is_restored_keeps_its_effect(tmp_path, monkeypatch, options):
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
    assert result.keyspaces["app"]["restored"] == 2 * len(TICKETS)
    assert dict(tickets.items()) == dict.fromkeys(TICKETS, "open, done")
    assert len([*client.scan("mail/")]) == len(TICKETS)
