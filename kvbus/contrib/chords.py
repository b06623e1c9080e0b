"""The state of a Celery chord, which decides when the body runs and which worker starts it.

Each task of the header stores its result under its own key, and then increments a counter. A task that is delivered
again increments the counter again, so the counter only shows when to count the results. No step needs two keys in one
transaction, so every placement works. The keys share a prefix:

- ``size`` holds the number of tasks. It is empty until the last task is sent.
- ``added`` counts the tasks that ``add_to_chord`` has added.
- ``header`` holds the structure of a header that contains groups.
- ``result/INDEX/ID`` holds the result of one task.
- ``claim`` names the worker that is starting the body, or says that the chord is finished.
"""

from contextlib import suppress
from functools import partial
from os import urandom
from time import sleep

from kvbus.client import Client
from kvbus.client.api.failover import ID_BYTES
from kvbus.contrib.outages import FAILOVER_SECONDS, through_failover
from kvbus.contrib.split_values import PART_SEPARATOR, SplitValues
from kvbus.errors import Conflict

_FINISHED = b"finished"
_MARKER_TTL_MS = 86_400_000
"""A finished chord ignores late tasks for this time if results do not expire."""
_LAST_INDEX = 10**10 - 1
_POLL_SECONDS = 0.1


class Chord:
    """One chord. Its keys are kept for at least ``ttl_ms`` after the latest task has returned.

    ``counter`` is the key that counts the tasks that have returned.
    """

    def __init__(self, client: Client, values: SplitValues, counter: bytes, prefix: bytes, ttl_ms: int | None) -> None:
        self._client, self._values, self._counter, self._prefix = client, values, counter, prefix
        self._size, self._added, self._claim = prefix + b"size", prefix + b"added", prefix + b"claim"
        self._header, self._results = prefix + b"header", prefix + b"result/"
        # With twice the TTL, the keys need a new one only once in each period, and not after each task.
        self._min_ttl_ms, self._ttl_ms = ttl_ms, ttl_ms and 2 * ttl_ms

    def begin(self, nested_header: bytes | None) -> None:
        """Prepare for the header's tasks. A frozen chord that has finished can run again under the same id."""
        size, claim = self._values.read([self._size, self._claim])
        if claim.value == _FINISHED:
            self._delete_progress()
            self._values.delete(self._claim)
        if claim.value == _FINISHED or size.value is None:
            self._values.set(self._size, b"", self._ttl_ms)
        if nested_header is not None:
            self._values.set(self._header, nested_header, self._ttl_ms)

    def nested_header(self) -> bytes | None:
        return self._values.get_many([self._header])[0]

    def set_size(self, size: int) -> None:
        self._values.set(self._size, b"%d" % size, self._ttl_ms)

    def add_task(self) -> None:
        self._increment(self._added)

    def is_known(self) -> bool:
        """Return whether the chord has this state. It has none after its keys have expired."""
        return self._values.read([self._size])[0].value is not None

    def add_result(self, index: int | None, task_id: str, result: bytes) -> int | None:
        """Store a task's first result. Return the chord's size if enough tasks have returned, and otherwise None."""
        key = b"%b%010d/%b" % (self._results, _LAST_INDEX if index is None else index, task_id.encode())
        earlier, claim, *aging = self._values.read([key, self._claim, self._size, self._counter], with_ttl=True)
        if claim.value == _FINISHED:
            return None
        if earlier.value is None:
            self._values.set(key, result, self._ttl_ms)
        count = self._increment(self._counter)
        if self._ttl_ms and any((each.ttl_ms or self._ttl_ms) < (self._min_ttl_ms or 0) for each in aging):
            for each in (*self._keys(self._prefix), self._counter):
                if each != self._claim:
                    through_failover(partial(self._client.touch, each, self._ttl_ms))
        size, added = (reply.value for reply in self._values.read([self._size, self._added]))
        return total if size and count >= (total := int(size) + int(added or 0)) else None

    def results(self, size: int) -> list[bytes] | None:
        """Return the results in the order of the header, or None if fewer than ``size`` tasks have stored one."""
        keys = sorted(key for key in self._keys(self._results) if PART_SEPARATOR not in key)
        results = list(filter(None, self._values.get_many(keys))) if len(keys) >= size else []
        return results if len(results) >= size else None

    def claim(self) -> bool:
        """Return True if this worker must start the body, or False if another one has done so.

        The call waits while another worker holds the claim. That claim expires if its worker dies.
        """
        token = urandom(ID_BYTES).hex().encode()

        def try_to_claim() -> None:
            with suppress(Conflict):
                self._client.cas(self._claim, token, rev=0, ttl_ms=int(FAILOVER_SECONDS * 1000))

        while True:
            through_failover(try_to_claim)
            if (holder := self._values.read([self._claim])[0].value) in (token, _FINISHED):
                return holder == token
            sleep(_POLL_SECONDS)

    def finish(self) -> None:
        """Record that the body was started or has failed, so that a late task is ignored."""
        # The claim outlives the size, because a size without a claim would describe a running chord.
        self._values.set(self._claim, _FINISHED, self._ttl_ms or 2 * _MARKER_TTL_MS)
        if self._ttl_ms is None:
            self._values.touch(self._size, _MARKER_TTL_MS)
        self._delete_progress()

    def _delete_progress(self) -> None:
        keys = [self._counter, *(key for key in self._keys(self._prefix) if key not in (self._size, self._claim))]
        through_failover(lambda: self._client.delete_many(keys, raise_on_error=True))

    def _increment(self, key: bytes) -> int:
        return through_failover(partial(self._client.incr, key, id=urandom(ID_BYTES), ttl_ms=self._ttl_ms))

    def _keys(self, prefix: bytes) -> list[bytes]:
        return through_failover(lambda: [entry.key for entry in self._client.scan(prefix)])
