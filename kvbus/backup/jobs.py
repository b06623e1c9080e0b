"""The jobs of queues in a restore.

An acknowledged job is an absent key. A restore that keeps other keys may keep that job's work too, so the job would
take effect twice. Leaving it out would lose a job that was deleted by mistake. Such a job is therefore *set aside*.
"""

from functools import partial

from kvbus.backup.page_writer import with_retries
from kvbus.client import AsyncClient
from kvbus.client.jobs.records import decode_record, encode_error
from kvbus.core.backup.page import Page

_MAY_HAVE_RUN = encode_error("a restore has brought this job back, but it may have been finished since the backup")


def split_off_jobs(page: Page) -> tuple[Page, Page]:
    """Return the rows that are not jobs of a queue, and those that are."""
    records, jobs = Page(), Page()
    if not any(map(decode_record, page.values)):
        return page, jobs
    for key, value, expiry_ms, revision in page.rows():
        (jobs if decode_record(value) else records).add(key, value, expiry_ms, revision)
    return records, jobs


async def set_missing_aside(client: AsyncClient, keyspace: str, jobs: Page, *, keeps_present: bool) -> tuple[Page, int]:
    """Return ``jobs`` with the missing ones set aside, and their number.

    With ``keeps_present``, the caller writes only missing keys. The other jobs are then set aside too, in case one is
    acknowledged before its write.
    """
    replies = await with_retries([partial(client.get, key, keyspace=keyspace) for key in jobs.keys])
    changed, count = Page(), 0
    for (key, value, expiry_ms, revision), reply in zip(jobs.rows(), replies, strict=True):
        saved, stored = decode_record(value), None if reply is None else reply.value
        assert saved is not None, "the page holds only jobs"
        # An earlier run of the restore may have set the job aside already.
        current = decode_record(stored) if stored else None
        is_missing = stored is None or (current is not None and current.error == _MAY_HAVE_RUN and not current.due_ms)
        if saved.due_ms is not None and (is_missing or keeps_present):
            count += is_missing
            changed.add(key, saved._replace(due_ms=None, claim=b"", error=_MAY_HAVE_RUN).encode(), expiry_ms, revision)
        else:
            changed.add(key, value, expiry_ms, revision)
    return changed, count
