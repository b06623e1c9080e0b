"""The order and the batching of the jobs on one keyspace.

Each key has a queue, and a job starts when it is first in the queues of all its keys. The jobs on a key therefore take
effect in order even if one of them is retried, and the clients of one gateway never conflict with each other.

A job that starts takes along the jobs that wait directly behind it, and this *group* shares one read and one write. The
groups of plain ``GET`` and ``SET`` commands that start in the same iteration of the event loop share a single task.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence

from kvbus.client.api.failover import SHORTEST_ATTEMPT_SECONDS
from kvbus.core.placement.tags import tag_of
from kvbus.core.transaction import MAX_BYTES, MAX_KEYS
from kvbus.core.typed.values import PLAIN
from kvbus.errors import ClientError
from kvbus.gateway.redis.execution import execute
from kvbus.gateway.redis.job import GET, SET, Job, Transaction
from kvbus.gateway.redis.replies import OK, RedisError, Reply
from kvbus.gateway.redis.requests.retries import error_reply
from kvbus.gateway.redis.requests.store import Store
from kvbus.gateway.redis.tasks import Tasks
from kvbus.gateway.redis.view import KeyspaceInfo
from kvbus.gateway.users import SETTINGS_ERRORS

Group = list[Job]

_DEADLINE_SPREAD_SECONDS = 0.25
"""Jobs share a request only if their deadlines are this close, because the earliest deadline applies to all of them."""
_QUICK_SHARE = 0.25
_TOO_LATE = RedisError("this command or earlier ones on the key took too long, and nothing was written", "TRYAGAIN")
_LONG_QUEUE = 32
"""In a queue of this length, jobs of different kinds form one group. Otherwise each kind keeps its cheaper request."""
_MAX_GROUP_JOBS = 1024
_MAX_TRANSACTIONS = 8
"""A batch of ``SET`` commands with more tags is sent without idempotency ids, which need a request for each tag."""
_TYPE_BYTES = len(PLAIN)
"""A typed keyspace prefixes each value with its type, which counts towards the size of a transaction."""


class Scheduler:
    """Runs the jobs of all connections that use the same credentials and keyspace."""

    def __init__(self, store: Store, tasks: Tasks) -> None:
        self.store = store
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()
        self._queues: dict[bytes, list[Job]] = {}
        self._ready: list[Job] = []

    def submit(self, job: Job) -> None:
        job.deadline = self.store.clock.monotonic() + self.store.timeout_seconds
        for key in job.keys:
            if (queue := self._queues.get(key)) is None:
                self._queues[key] = [job]
            else:
                queue.append(job)
                job.blockers += 1
        if not job.keys:
            self._start(self._execute, [[job]])
        elif not job.blockers:
            self._make_ready(job)

    def _make_ready(self, job: Job) -> None:
        if not self._ready:
            self._loop.call_soon(self._start_ready)
        self._ready.append(job)

    def _start_ready(self) -> None:
        ready, self._ready = self._ready, []
        too_late = self.store.clock.monotonic() + SHORTEST_ATTEMPT_SECONDS
        batches: dict[tuple[int, int | None, float], list[Group]] = {}
        for job in ready:
            if job.deadline < too_late:
                self._finish([job], _TOO_LATE)
                continue
            group = [job] if len(self._queues[job.keys[0]]) == 1 else self._group(job)
            if job.kind in (GET, SET) and (len(group) == 1 or all(each.kind == job.kind for each in group)):
                batch = job.kind, group[-1].ttl_ms, job.deadline // _DEADLINE_SPREAD_SECONDS
                batches.setdefault(batch, []).append(group)
            else:
                self._start(self._execute, [group])
        for (kind, _, _), groups in batches.items():
            self._start(self._get if kind == GET else self._set, groups)

    def _group(self, first: Job) -> Group:
        queues = [self._queues[key] for key in first.keys]
        is_long = len(queues[0]) >= _LONG_QUEUE
        group = [first]
        for job, *others in zip(*(queue[1:_MAX_GROUP_JOBS] for queue in queues), strict=False):
            if (
                job.keys != first.keys
                or any(other is not job for other in others)
                or job.deadline > first.deadline + _DEADLINE_SPREAD_SECONDS
                or not (is_long or job.kind == first.kind)
                # The writes of a group have no revisions yet, so a watch could not notice them.
                or (isinstance(job.work, Transaction) and job.work.watched)
            ):
                break
            group.append(job)
        return group

    def _start(self, work: Callable[[KeyspaceInfo, list[Group]], Awaitable[None]], groups: list[Group]) -> None:
        async def run() -> None:
            try:
                await work(await self.store.describe(), groups)
            except ClientError as error:
                fail(error_reply(error, is_write=False))
            except RedisError as error:
                fail(error.as_reply())

        def fail(reply: RedisError) -> None:
            self.store.record_refusal(reply)
            for group in groups:
                if not group[-1].is_done:
                    for job in group:
                        if not job.is_done:
                            job.finish(reply)
                    self._release(group)

        self._tasks.start(run(), fail)

    async def _execute(self, keyspace: KeyspaceInfo, groups: list[Group]) -> None:
        (group,) = groups
        waiting = group
        while waiting:
            first = waiting[0]
            first.deadline = max(first.deadline, group[0].deadline)
            if (
                waiting is not group
                and first.deadline - self.store.clock.monotonic() < self.store.timeout_seconds * _QUICK_SHARE
            ):
                replies: Sequence[Reply] = [_TOO_LATE] * len(waiting)
            else:
                replies = await execute(self.store, keyspace, waiting)
            for job, reply in zip(waiting, replies, strict=False):
                job.finish(reply)
            waiting = waiting[len(replies) :]
        self._release(group)

    async def _get(self, keyspace: KeyspaceInfo, groups: list[Group]) -> None:
        replies = await self.store.get(keyspace, [group[0].keys[0] for group in groups], _deadline(groups))
        for group, reply in zip(groups, replies, strict=True):
            if isinstance(reply, ClientError):
                self._finish(group, error_reply(reply, is_write=False))
            else:
                self._finish(group, reply.value)

    async def _set(self, keyspace: KeyspaceInfo, groups: list[Group]) -> None:
        """Write the last value of each group. Nobody could have read the earlier values in between."""
        if max([len(job.value) for group in groups for job in group]) > keyspace.value_bytes:
            # The list is changed in place, so that a failure of this task does not finish the groups of other tasks.
            groups[:] = self._without_oversized(keyspace, groups)
        by_tag: dict[bytes, list[Group]] = {}
        for group in groups if keyspace.is_cp else ():
            by_tag.setdefault(tag_of(keyspace.placement, group[0].keys[0]), []).append(group)
            if len(by_tag) > _MAX_TRANSACTIONS:
                break
        if 0 < len(by_tag) <= _MAX_TRANSACTIONS:
            parts = [part for each in by_tag.values() for part in _transactions(each)]
            writes = [self._set_once(keyspace, part) for part in parts]
            # A single write needs no task of its own.
            await (writes[0] if len(writes) == 1 else asyncio.gather(*writes))
        elif sum([len(group[-1].value) for group in groups]) > MAX_BYTES:
            # Each part waits for its own share of the write budget.
            await asyncio.gather(*(self._set_each(keyspace, part) for part in _transactions(groups)))
        elif groups:
            await self._set_each(keyspace, groups)

    async def _set_each(self, keyspace: KeyspaceInfo, groups: list[Group]) -> None:
        items = [(group[0].keys[0], group[-1].value) for group in groups]
        replies = await self.store.put(keyspace, items, groups[0][-1].ttl_ms, _deadline(groups))
        for group, reply in zip(groups, replies, strict=True):
            self._finish(group, self._write_error(reply) if isinstance(reply, ClientError) else OK)

    def _write_error(self, error: ClientError) -> RedisError:
        reply = error_reply(error, is_write=True)
        self.store.record_refusal(reply)
        return reply

    def _without_oversized(self, keyspace: KeyspaceInfo, groups: list[Group]) -> Iterator[Group]:
        """Pass the groups with an oversized value to the general path, which reports it, and yield the others."""
        for group in groups:
            if any(len(job.value) > keyspace.value_bytes for job in group):
                self._start(self._execute, [group])
            else:
                yield group

    async def _set_once(self, keyspace: KeyspaceInfo, groups: list[Group]) -> None:
        reply: Reply = OK
        try:
            items = {group[0].keys[0]: group[-1].value for group in groups}
            await self.store.put_once(items, groups[0][-1].ttl_ms, _deadline(groups))
        except ClientError as error:
            if isinstance(error, SETTINGS_ERRORS) and (current := await self.store.changed(keyspace)):
                current.require_no_siblings()
                await self._set(current, groups)
                return
            reply = self._write_error(error)
        for group in groups:
            self._finish(group, reply)

    def _finish(self, group: Group, reply: Reply) -> None:
        for job in group:
            job.finish(reply)
        self._release(group)

    def _release(self, group: Group) -> None:
        for key in group[0].keys:
            queue = self._queues[key]
            if len(queue) == len(group):
                del self._queues[key]
                continue
            del queue[: len(group)]
            queue[0].blockers -= 1
            if not queue[0].blockers:
                # A long queue that moves is not an outage, so the wait behind quick jobs does not count.
                deadline = self.store.deadline()
                if deadline - group[0].deadline < self.store.timeout_seconds * _QUICK_SHARE:
                    queue[0].deadline = deadline
                self._make_ready(queue[0])


def _deadline(groups: Sequence[Group]) -> float:
    return min(group[0].deadline for group in groups)


def _transactions(groups: Sequence[Group]) -> Iterator[list[Group]]:
    """Split groups of ``SET`` commands into parts that fit into one transaction each."""
    part: list[Group] = []
    part_bytes = 0
    for group in groups:
        size = len(group[0].keys[0]) + len(group[-1].value) + _TYPE_BYTES
        if part and (len(part) == MAX_KEYS or part_bytes + size > MAX_BYTES):
            yield part
            part, part_bytes = [], 0
        part.append(group)
        part_bytes += size
    yield part
