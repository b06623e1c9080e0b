"""The creation of jobs, alone or as part of a transaction."""

from functools import partial

from kvbus.client.api import requests
from kvbus.client.api.own_writes import OwnWrites
from kvbus.client.api.procedures import Caller, Procedure, reply_to
from kvbus.client.api.transactions import Attempt
from kvbus.client.collection.keys import Part
from kvbus.client.failures import InvalidValue
from kvbus.client.jobs.cluster_time import RecentHello
from kvbus.client.jobs.records import HEADER_BYTES, Record, Row, due_index, job_key, stored_tag, tag_among, tagged_id
from kvbus.client.jobs.settings import QueueSettings, checked_ms
from kvbus.client.values.json_codec import JsonCodec
from kvbus.core.indexes.encoding import INVALID, parse
from kvbus.errors import BadRequest, Conflict, TooLarge, Unsupported

_NAME_BYTES = 12


class Producer[T]:
    """Adds jobs to one queue. It does not create the index, so that a producer needs only the role ``write``."""

    def __init__(self, caller: Caller, settings: QueueSettings, codec: JsonCodec[T], hello: RecentHello) -> None:
        self._caller, self.settings, self._codec, self._hello = caller, settings, codec, hello
        self._index = due_index(settings.prefix).text

    def put(self, value: T, delay_ms: int, tag: Part | None) -> Procedure[str]:
        if OwnWrites.is_inside_transact():
            raise RuntimeError(
                "the function of transact() may run several times, and put() would add a job in each run; use "
                "queue.within(t).put(), or put the job after the transaction; the job was not added"
            )
        name, payload = self._new_job(value, delay_ms)
        job_id = name if tag is None else tagged_id(name, stored_tag(tag))
        key, record = job_key(self.settings.prefix, job_id), (yield from self._record(payload, delay_ms))
        yield from reply_to(requests.put(self._caller.factory, self.settings.params, key, record, None, {}))
        return job_id

    def put_within(self, attempt: Attempt, value: T, delay_ms: int, tag: Part | None) -> str:
        """Add a job at the commit, when the transaction's tag is known and the delay begins."""
        attempt.require_running()
        name, payload = self._new_job(value, delay_ms)
        job_id = tagged_id(name, stored_tag(tag) or tag_among(attempt.known_keys()))
        attempt.last_writes.append(partial(self._write, attempt, job_id, payload, delay_ms))
        return job_id

    def replace(self, failed: Row, *, requeues: bool) -> Procedure[bool]:
        """Make a failed job due again or delete it, and return False if it has changed since it was listed."""
        caller, params, record = self._caller, self.settings.params, None
        if requeues:
            _, time = yield from self._hello.read(self._caller, params)
            record = Record(failed.record.payload, time.due_ms(caller.clock(), 0)).encode()
        try:
            yield from reply_to(requests.cas(caller.factory, params, failed.key, record, failed.rev, {}))
        except Conflict:
            return False
        return True

    def _write(self, attempt: Attempt, job_id: str, payload: bytes, delay_ms: int) -> Procedure[None]:
        record = yield from self._record(payload, delay_ms)
        tag = yield from self._tag_of(attempt.known_keys())
        attempt.write(job_key(self.settings.prefix, job_id, tag), record, None, keep_ttl=False)

    def _tag_of(self, keys: list[bytes]) -> Procedure[str | None]:
        """Return the hash tag of a transaction. With the placement ``tags``, a key without one is its own tag."""
        if (tag := tag_among(keys)) is not None or not keys:
            return tag
        facts, _ = yield from self._hello.read(self._caller, self.settings.params)
        if facts.keyspace(self.settings.params.keyspace).placement != "tags":
            return None
        if b"}" in keys[0]:
            raise BadRequest(
                f"a job cannot take the key {keys[0]!r} as its hash tag, because a tag ends at a closing brace; give "
                "the key a hash tag, as in '{acme}/order'; nothing was written"
            )
        return keys[0].decode(errors="surrogateescape")

    def _new_job(self, value: T, delay_ms: int) -> tuple[str, bytes]:
        checked_ms("delay_ms", delay_ms)
        payload = self._codec.encode(self.settings.prefix, value)
        # The index would not find the job, so it would never run.
        if parse(b"[%b]" % payload) is INVALID:
            raise InvalidValue(self.settings.prefix, "a job's value must be standard JSON with at most 63 levels")
        return self._caller.random_bytes(_NAME_BYTES).hex(), payload

    def _record(self, payload: bytes, delay_ms: int) -> Procedure[bytes]:
        params = self.settings.params
        facts, time = yield from self._hello.read(self._caller, params)
        if facts.keyspace(params.keyspace).find_index_obstacle(self._index):
            # An operator may just have removed the obstacle.
            facts, time = yield from self._hello.refresh(self._caller, params)
        keyspace = facts.keyspace(params.keyspace)
        if obstacle := keyspace.find_index_obstacle(self._index):
            raise Unsupported(
                f"the job was not added, because the keyspace {keyspace.name} cannot have the index with which workers "
                f"find it: {obstacle}"
            )
        if len(payload) > (room := keyspace.value_bytes - HEADER_BYTES):
            raise TooLarge(
                f"the job's value has {len(payload)} bytes, but the keyspace {keyspace.name} has room for {room}; "
                "store the data in a record, and put its key into the job"
            )
        return Record(payload, time.due_ms(self._caller.clock(), delay_ms)).encode()
