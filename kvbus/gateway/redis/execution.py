"""The read-modify-write cycle that runs the jobs on one set of keys: read them, run the commands, write the changes."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from random import random
from time import monotonic, time
from typing import cast

from kvbus.core.placement.tags import tag_of
from kvbus.core.transaction import MAX_KEYS
from kvbus.errors import ClientError, Conflict, TooLarge, Unauthorized
from kvbus.gateway.redis.commands.keys import delete, exists, ttl, type_
from kvbus.gateway.redis.commands.strings import mset, msetnx, set_, setex
from kvbus.gateway.redis.job import INCREMENT, Call, Job, Transaction
from kvbus.gateway.redis.replies import NULL_ARRAY, RedisError, Reply
from kvbus.gateway.redis.retries import SHORTEST_ATTEMPT_SECONDS, error_reply
from kvbus.gateway.redis.scripts.script import Attempt, ScriptsBusy
from kvbus.gateway.redis.store import MIN_READ_KEYS, Store, Stored
from kvbus.gateway.redis.view import Entry, Increment, KeyspaceInfo, KeyspaceRefusal, Put, View
from kvbus.gateway.users import SETTINGS_ERRORS

_LONGEST_BACKOFF_SECONDS = 0.1
_LONGEST_CYCLE_SECONDS = 0.5
"""A cycle that took longer has waited for a failover, so it does not predict the duration of the next one."""
_TOO_MANY_KEYS = RedisError(f"a script may use {MAX_KEYS} keys, and nothing was written; split its work")
_TOO_MANY_RUNS = RedisError("the script kept using new keys, and nothing was written; pass them in KEYS", "TRYAGAIN")
_IGNORE_VALUES = frozenset({delete, exists, ttl, type_, mset, msetnx, setex})


class _OutdatedSettings(Exception):
    """The jobs were refused because of settings that have changed. Nothing was written."""

    def __init__(self, current: KeyspaceInfo) -> None:
        self.current = current


def refusal(job: Job, keyspace: KeyspaceInfo) -> RedisError | None:
    """Return the error for a job that cannot be atomic in this keyspace."""
    try:
        if isinstance(job.work, Transaction):
            keyspace.require_cp("MULTI")
        elif job.work.command.needs_cp:
            keyspace.require_cp(job.work.arguments[0].upper().decode())
    except RedisError as error:
        return error.as_reply()
    if _spreads(job):
        return None
    if not _share_tag(job.keys, keyspace):
        return RedisError(
            f"Keys in request don't hash to the same slot; {keyspace.cross_slot_advice()}",
            "CROSSSLOT",
            kind="cross_slot",
        )
    if len(job.keys) > MAX_KEYS:
        return RedisError(f"an atomic command or a transaction may use {MAX_KEYS} keys; split it", kind="key_count")
    return None


async def execute(store: Store, keyspace: KeyspaceInfo, jobs: Sequence[Job]) -> list[Reply]:
    """Run jobs that have the same keys in order, commit their changes together, and return their replies.

    A refusal that depends on the keyspace's settings is confirmed with a node first, because they may be outdated.

    Raises:
        ClientError: The keys could not be read.
    """
    try:
        refusals = [refusal(job, keyspace) for job in jobs]
        if any(refusals):
            await _confirm_settings(store, keyspace, filter(None, refusals))
        accepted = [job for job, error in zip(jobs, refusals, strict=True) if error is None]
        replies = iter(await _execute_accepted(store, keyspace, accepted) if accepted else ())
    except _OutdatedSettings as outdated:
        return await execute(store, outdated.current, jobs)
    return [error or next(replies) for error in refusals]


async def _confirm_settings(store: Store, keyspace: KeyspaceInfo, refusals: Iterable[RedisError] = ()) -> None:
    """Check that the settings are current, and only then log the refusals that they have caused."""
    if current := await store.changed(keyspace):
        raise _OutdatedSettings(current)
    for error in refusals:
        store.record_refusal(error)


def _keyspace_refusals(replies: Sequence[Reply], jobs: Sequence[Job]) -> list[KeyspaceRefusal]:
    refusals: list[KeyspaceRefusal] = []
    for job, reply in zip(jobs, replies, strict=True):
        parts = cast("list[Reply]", reply) if isinstance(job.work, Transaction) and type(reply) is list else (reply,)
        refusals += [part for part in parts if isinstance(part, KeyspaceRefusal)]
    return refusals


async def _execute_accepted(store: Store, keyspace: KeyspaceInfo, jobs: Sequence[Job]) -> list[Reply]:
    keys, deadline = jobs[0].keys, jobs[0].deadline
    has_scripts = any(job.has_scripts for job in jobs)
    needed = _needed_values(jobs) if len(keys) > MIN_READ_KEYS and not has_scripts else None
    denial: RedisError | None = None
    conflicts = 0
    repeated_ms: int | None = None
    while True:
        started_at = monotonic()
        try:
            stored = await store.read(keyspace, keys, deadline, needed)
        except SETTINGS_ERRORS:
            await _confirm_settings(store, keyspace)
            raise
        view = _view(keyspace, stored)
        if repeated_ms is not None:
            view.now_ms, repeated_ms = repeated_ms, None
        if has_scripts:
            # Half of the remaining time is reserved for the commit.
            attempt = Attempt((monotonic() + deadline) / 2, denial)
            replies = [await _run_with_scripts(job.work, view, attempt) for job in jobs]
            if attempt.undeclared:
                keys += tuple(attempt.undeclared)
                # A script that names a key after the time must choose the same key in its next run.
                repeated_ms = view.now_ms
                if len(keys) <= MAX_KEYS and monotonic() + SHORTEST_ATTEMPT_SECONDS < deadline:
                    continue
                if len(jobs) > 1:
                    return await _execute_in_halves(store, keyspace, jobs)
                return [_TOO_MANY_KEYS if len(keys) > MAX_KEYS else _TOO_MANY_RUNS]
            if attempt.refusals:
                await _confirm_settings(store, keyspace, attempt.refusals)
        else:
            replies = [run(job.work, view) for job in jobs]
        if refusals := _keyspace_refusals(replies, jobs):
            await _confirm_settings(store, keyspace, refusals)
        try:
            if _is_one_increment(jobs, view):
                return await _increment(store, view, jobs)
            await _write(store, view, jobs)
        except Conflict:
            conflicts, elapsed = conflicts + 1, min(monotonic() - started_at, _LONGEST_CYCLE_SECONDS)
            pause = random() * min(elapsed * 2**conflicts, _LONGEST_BACKOFF_SECONDS)
            if monotonic() + pause + elapsed + SHORTEST_ATTEMPT_SECONDS < deadline:
                await asyncio.sleep(pause)
                continue
            failure = RedisError("other clients kept changing the keys, and nothing was written", "TRYAGAIN")
        except ClientError as error:
            is_script_denied = has_scripts and isinstance(error, Unauthorized)
            if (isinstance(error, TooLarge) or is_script_denied) and len(jobs) > 1:
                return await _execute_in_halves(store, keyspace, jobs)
            if isinstance(error, SETTINGS_ERRORS):
                await _confirm_settings(store, keyspace)
            failure = error_reply(error, is_write=any(job.writes for job in jobs))
            store.record_refusal(failure)
            if is_script_denied and denial is None:
                # Only the nodes know the role. The next run tells the script which of its commands are not allowed.
                denial = failure
                continue
        else:
            return replies
        # A read must not fail, for example with NOPERM, only because it shared a commit with a write.
        view = _view(keyspace, stored)
        return [failure if _needs_commit(job) else run(job.work, view) for job in jobs]


def _needed_values(jobs: Sequence[Job]) -> set[bytes]:
    """Return the keys whose stored contents a command may return or write back."""
    return {
        key
        for job in jobs
        for call in job.calls
        if call.command.run not in _IGNORE_VALUES
        and (call.command.run is not set_ or b"GET" in map(bytes.upper, call.arguments[3:]))
        for key in call.arguments[call.command.keys]
    }


async def _execute_in_halves(store: Store, keyspace: KeyspaceInfo, jobs: Sequence[Job]) -> list[Reply]:
    """Run jobs whose common write was rejected, so that only those fail that are too large by themselves."""
    replies: list[Reply] = []
    middle = len(jobs) // 2
    for half in (jobs[:middle], jobs[middle:]):
        try:
            replies += await execute(store, keyspace, half)
        except ClientError as error:
            # The error must not replace the replies of the other half, which may have written.
            replies += [error_reply(error, is_write=False)] * len(half)
    return replies


def run(work: Call | Transaction, view: View) -> Reply:
    """Run a command or a transaction on a view. As in Redis, one failed command does not stop a transaction."""
    if isinstance(work, Transaction):
        return [run(call, view) for call in work.calls] if _check_watches(work, view) else NULL_ARRAY
    try:
        return work.command.run(view, work.arguments)
    except RedisError as error:
        return error.as_reply()


async def _run_with_scripts(work: Call | Transaction, view: View, attempt: Attempt) -> Reply:
    """Like ``run``. If a script finds no worker in time, its whole transaction is undone."""

    async def run_call(call: Call) -> Reply:
        return run(call, view) if call.script is None else await call.script.run(view, attempt)

    before = {key: replace(entry) for key, entry in view.entries.items()} if isinstance(work, Transaction) else {}
    try:
        if isinstance(work, Call):
            return await run_call(work)
        return [await run_call(call) for call in work.calls] if _check_watches(work, view) else NULL_ARRAY
    except ScriptsBusy as error:
        view.entries.update(before)
        return error.as_reply()


def _check_watches(transaction: Transaction, view: View) -> bool:
    """Return whether the watched keys are unchanged. If they are, the commit checks them again."""
    if any(view.entries[key].rev != rev for key, rev in transaction.watched.items()):
        return False
    for key in transaction.watched:
        view.entries[key].is_observed = True
    return True


def _view(keyspace: KeyspaceInfo, stored: Mapping[bytes, Stored]) -> View:
    return View(keyspace, {key: Entry(*state) for key, state in stored.items()}, int(time() * 1000))


def _spreads(job: Job) -> bool:
    return isinstance(job.work, Call) and job.work.command.spreads


def _needs_commit(job: Job) -> bool:
    """Return whether a job writes, or may have to read several keys atomically."""
    return job.writes or job.has_scripts or (len(job.keys) > 1 and not _spreads(job))


def _share_tag(keys: Sequence[bytes], keyspace: KeyspaceInfo) -> bool:
    return len({tag_of(keyspace.placement, key) for key in keys}) <= 1


def _is_one_increment(jobs: Sequence[Job], view: View) -> bool:
    return all(job.kind == INCREMENT for job in jobs) and len(view.entries[jobs[0].keys[0]].updates) == 1


async def _increment(store: Store, view: View, jobs: Sequence[Job]) -> list[Reply]:
    """Let the cluster add the sum of the increments, so that gateways do not conflict on a busy counter.

    The earlier read has only checked the value, because the cluster also accepts numbers such as ``007``.
    """
    ((key, entry),) = view.entries.items()
    (update,) = entry.updates
    assert isinstance(update, Increment)
    total = await store.increment(view.keyspace, key, update.by, jobs[0].deadline)
    view = _view(view.keyspace, {key: Stored(b"%d" % (total - update.by), None, 0)})
    return [run(job.work, view) for job in jobs]


async def _write(store: Store, view: View, jobs: Sequence[Job]) -> None:
    keyspace, keys, deadline = view.keyspace, tuple(view.entries), jobs[0].deadline
    written = [key for key, entry in view.entries.items() if entry.is_written]
    if keyspace.is_cp and len(keys) <= MAX_KEYS and _share_tag(keys, keyspace):
        # The keys were read at different moments, so even a transaction without writes must check their revisions.
        observed = sum(entry.is_observed for entry in view.entries.values())
        if written or (observed > 1 and not all(map(_spreads, jobs))):
            await store.commit(view.entries, deadline)
    elif len(keys) == 1:
        for index, update in enumerate(view.entries[keys[0]].updates):
            try:
                await store.update(keyspace, keys[0], update, deadline)
            except ClientError as error:
                raise _after_other_writes(error) if index else error from None
    elif written:
        assert all(view.entries[key].updates == [Put(None, None)] for key in written)
        errors = [each for each in await store.delete(keyspace, written, deadline) if isinstance(each, ClientError)]
        if errors:
            is_clean = len(errors) == len(written) and all(error.definite for error in errors)
            raise errors[0] if is_clean else _after_other_writes(errors[0])


def _after_other_writes(error: ClientError) -> ClientError:
    return ClientError(error.message, definite=False)
