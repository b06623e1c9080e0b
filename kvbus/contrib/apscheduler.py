"""A job store for APScheduler 3. APScheduler has no type annotations, so this adapter is kept separate.

``job/ID`` holds a job's run time and its pickled state. The empty key ``due/TIME/ID`` is the job's entry in an index,
which is sorted by the run time. One transaction changes both keys. A paused job has no entry.
"""

# pyright: reportMissingTypeStubs=false, reportIncompatibleMethodOverride=false

import pickle
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from os import urandom
from typing import Any

from apscheduler.job import Job  # type: ignore[import-untyped]
from apscheduler.jobstores.base import BaseJobStore, ConflictingIdError, JobLookupError  # type: ignore[import-untyped]

from kvbus.client import Transaction
from kvbus.client.api.failover import ID_BYTES
from kvbus.contrib.expiring_values import connect
from kvbus.contrib.outages import OUTAGES, logger, through_failover
from kvbus.errors import BadRequest, ConfigError, Unsupported

_EARLIEST, _MICROSECOND = datetime.min.replace(tzinfo=UTC), timedelta(microseconds=1)
_TIME_BYTES = 18
_PAUSED = b"9" * _TIME_BYTES
"""The time of a paused job, which is later than every date."""


class KvbusJobStore(BaseJobStore):  # type: ignore[misc]
    """A job store in a CP keyspace with the placement ``one`` or ``tags``.

    Adding or changing a job raises ``TooLarge`` if its pickle exceeds the keyspace's value limit, and changes nothing.

    Args:
        url: A URL such as ``kvbus://db1:7400,db2:7400/jobs``, or a list of node addresses.
        prefix: The prefix of all keys. With the placement ``tags``, it must contain a hash tag.
        **options: Additional arguments for :class:`kvbus.Client`.
    """

    _scheduler: Any
    _alias: Any

    def __init__(self, url: str | Sequence[str], prefix: str = "{apscheduler}/", **options: Any) -> None:
        self._client = connect(url, **options)
        self._jobs, self._index = f"{prefix}job/".encode(), f"{prefix}due/".encode()

    def start(self, scheduler: Any, alias: str) -> None:
        """Check the keyspace.

        Args:
            scheduler: The scheduler that uses this store.
            alias: The store's name in the scheduler.

        Raises:
            ConfigError: The keyspace has another mode or placement than the store needs.
        """
        self._scheduler, self._alias = scheduler, alias
        try:
            through_failover(lambda: self._client.txn(get=[self._jobs, self._index]))
            self._due_entries(_EARLIEST)
        except (BadRequest, Unsupported) as error:
            raise ConfigError(
                "the job store needs a CP keyspace that keeps its keys together; create one with: "
                "kvbus keyspace add NAME --mode cp --placement one"
            ) from error

    def lookup_job(self, job_id: str) -> Any:
        """Return a job, or None if there is none.

        Args:
            job_id: The job's id.
        """
        stored = self._read(lambda: self._client.get(self._jobs + job_id.encode())).value
        return None if stored is None else self._restore(stored)

    def get_due_jobs(self, now: datetime) -> list[Any]:
        """Return the jobs that are due, in the order of their run times. No other job is read.

        Args:
            now: The current time.
        """
        keys = [self._jobs + entry[_TIME_BYTES + 1 :] for entry in self._due_entries(now)]
        replies = self._read(lambda: self._client.get_many(dict.fromkeys(keys), raise_on_error=True))
        # Another process may have removed or postponed a job since the index was read.
        found = zip(dict.fromkeys(keys), (reply.value for reply in replies), strict=True)
        return self._restore_all((key, value) for key, value in found if value and value[:_TIME_BYTES] <= _time(now))

    def get_next_run_time(self) -> datetime | None:
        """Return the earliest run time, or None if all jobs are paused. During an outage, return the current time."""
        try:
            entries = self._read(lambda: list(self._client.scan(self._index, limit=1)))
        except OUTAGES as error:
            # An error would end the scheduler. It handles the failure of ``get_due_jobs``, which it now calls next.
            logger.warning("the next run time cannot be read: %s", error)
            return datetime.now(UTC)
        for entry in entries:
            return _EARLIEST + int(entry.key.removeprefix(self._index)[:_TIME_BYTES]) * _MICROSECOND
        return None

    def get_all_jobs(self) -> list[Any]:
        """Return all jobs in the order of their run times. Paused jobs come last."""
        entries = self._read(lambda: list(self._client.scan(self._jobs, with_values=True)))
        return self._restore_all((entry.key, entry.values[0]) for entry in entries)

    def add_job(self, job: Any) -> None:
        """Store a new job, or raise ``ConflictingIdError``.

        Args:
            job: The job.
        """
        self._write(job.id, _stored(job), is_new=True)

    def update_job(self, job: Any) -> None:
        """Replace a job, or raise ``JobLookupError``.

        Args:
            job: The job.
        """
        self._write(job.id, _stored(job))

    def remove_job(self, job_id: str) -> None:
        """Remove a job, or raise ``JobLookupError``.

        Args:
            job_id: The job's id.
        """
        self._write(job_id, None)

    def remove_all_jobs(self) -> None:
        """Remove all jobs, one at a time, so that an interruption leaves the index correct."""
        for entry in through_failover(lambda: list(self._client.scan(self._jobs))):
            self._discard(entry.key)

    def _read[Result](self, call: Callable[[], Result]) -> Result:
        """Wait for only one deadline, because a scheduler may call the store on the application's event loop."""
        return through_failover(call, self._client.deadline_ms / 1000)

    def _due_entries(self, now: datetime) -> list[bytes]:
        # Arithmetic on a local time would confuse the two hours that share it when daylight saving time ends.
        end = self._index + _time(now.astimezone(UTC) + _MICROSECOND)
        entries = self._read(lambda: list(self._client.scan(self._index, end=end)))
        return [entry.key.removeprefix(self._index) for entry in entries]

    def _write(self, job_id: str, stored: bytes | None, *, is_new: bool = False) -> None:
        name = job_id.encode()

        def change(transaction: Transaction) -> None:
            previous = transaction.get(self._jobs + name)
            if (previous is None) != is_new:
                raise ConflictingIdError(job_id) if is_new else JobLookupError(job_id)
            if previous is not None and not previous.startswith(_PAUSED):
                transaction.delete(b"%b%b/%b" % (self._index, previous[:_TIME_BYTES], name))
            if stored is None:
                return transaction.delete(self._jobs + name)
            if not stored.startswith(_PAUSED):
                transaction.put(b"%b%b/%b" % (self._index, stored[:_TIME_BYTES], name), b"")
            return transaction.put(self._jobs + name, stored)

        # With an idempotency key, a retry does not take its own earlier attempt for a conflict.
        write_id = urandom(ID_BYTES)
        through_failover(lambda: self._client.transact(change, id=write_id))

    def _discard(self, key: bytes) -> None:
        with suppress(JobLookupError):
            self.remove_job(key.removeprefix(self._jobs).decode())

    def _restore(self, stored: bytes) -> Any:
        job: Any = object.__new__(Job)
        job.__setstate__(pickle.loads(stored[_TIME_BYTES:]))  # noqa: S301
        job._scheduler, job._jobstore_alias = self._scheduler, self._alias
        return job

    def _restore_all(self, pairs: Iterable[tuple[bytes, bytes]]) -> list[Any]:
        """Return the jobs in order. As in APScheduler's own stores, a job that cannot be restored is removed."""
        jobs: list[Any] = []
        for key, stored in sorted(pairs, key=lambda pair: (pair[1][:_TIME_BYTES], pair[0])):
            try:
                jobs.append(self._restore(stored))
            except Exception:
                logger.exception("the job %r cannot be restored, and is removed", key.removeprefix(self._jobs).decode())
                self._discard(key)
        return jobs


def _time(moment: datetime | None) -> bytes:
    return _PAUSED if moment is None else b"%0*d" % (_TIME_BYTES, (moment - _EARLIEST) // _MICROSECOND)


def _stored(job: Any) -> bytes:
    return _time(job.next_run_time) + pickle.dumps(job.__getstate__(), pickle.HIGHEST_PROTOCOL)
