"""The types that the queues of both clients return."""

import json
from functools import cached_property
from typing import NamedTuple

from kvbus.client.collection.keys import Part
from kvbus.client.jobs.records import Record, id_in, tag_in
from kvbus.client.values.json_codec import JsonCodec


class QueueStats(NamedTuple):
    """The size of a queue. The numbers come from separate queries, so a job that changes may be missed or repeated.

    Attributes:
        due: The number of jobs that wait for a worker.
        later: The number of jobs that are delayed, running, or waiting for a retry.
        failed: The number of jobs that have been set aside.
        oldest_due_ms: How long the oldest due job has been waiting, in milliseconds. It is 0 if none is due.
    """

    due: int
    later: int
    failed: int
    oldest_due_ms: int


class JobFields[T]:
    """The attributes of a claimed or a failed job."""

    def __init__(self, key: bytes, record: Record, codec: JsonCodec[T]) -> None:
        self._key, self._record, self._codec = key, record, codec

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id} attempts={self.attempts} error={self.error!r}>"

    @property
    def id(self) -> str:
        """The id that ``put`` has returned. It is the same in all attempts."""
        return id_in(self._key)

    @property
    def tag(self) -> Part | None:
        """The job's hash tag, as the first part of a collection's key, or None if it was given none."""
        return tag_in(self._key)

    @cached_property
    def value(self) -> T:
        """The job's value. That of a failed job raises :class:`kvbus.InvalidValue` if it does not fit the type."""
        return self._codec.decode(self.id, self._record.payload)

    @property
    def attempts(self) -> int:
        """The number of claims so far, including the current one."""
        return self._record.attempts

    @property
    def error(self) -> str | None:
        """The reason why the last attempt has failed, or None in the first attempt."""
        error: str | None = json.loads(self._record.error)
        return error
