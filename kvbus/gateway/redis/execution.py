"""The read-modify-write cycle that runs a group of jobs: read their keys, run the commands, write the changes."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import closing
from typing import cast

from kvbus.client.api.failover import SHORTEST_ATTEMPT_SECONDS, TEMPORARY
from kvbus.client.replies import TxnConflict
from kvbus.core.placement.tags import tag_of
from kvbus.core.transaction import MAX_KEYS
from kvbus.errors import ClientError, Conflict, QuotaExceeded, TooLarge, Unauthorized
from kvbus.gateway.redis.evaluation import Evaluation, run
from kvbus.gateway.redis.job import INCREMENT, Call, Job, Transaction, keys_of
from kvbus.gateway.redis.replies import RedisError, Reply
from kvbus.gateway.redis.requests.retries import error_reply
from kvbus.gateway.redis.requests.store import Store
from kvbus.gateway.redis.requests.turns import Losses
from kvbus.gateway.redis.view import Entry, Increment, KeyspaceInfo, KeyspaceRefusal, Put, View
from kvbus.gateway.users import SETTINGS_ERRORS

_LONGEST_CYCLE_SECONDS = 0.5
"""A cycle that took longer has waited for a failover, so it does not predict the duration of the next one."""
_URGENT_SHARE = 0.25
"""Jobs that have only this part of their time left no longer wait for the turns of other gateways."""
_CONTENDED = RedisError("other clients kept changing the keys, and nothing was written", "TRYAGAIN")
_NOT_COMMITTED = RedisError("the commit that this read shared with other commands has failed", "TRYAGAIN")


class _OutdatedSettings(Exception):
    """The jobs were refused because of settings that have changed. Nothing was written."""

    def __init__(self, current: KeyspaceInfo) -> None:
        self.current = current


def refusal(job: Job, keyspace: KeyspaceInfo) -> RedisError | None:
    """Return the error for a job that this keyspace cannot serve as Redis would."""
    try:
        keyspace.require_no_siblings()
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
    """Run jobs in order, commit their changes together, and return their replies.

    If the jobs take long or cannot share a commit, only the first ones run and get a reply. The caller passes the
    others again.

    A refusal that depends on the keyspace's settings is confirmed with a node first, because they may be outdated.

    Raises:
        ClientError: The keys could not be read.
    """
    if _is_mixed(jobs) and not (keyspace.is_cp and _share_tag(keys_of(jobs), keyspace)):
        # The settings have changed since the group was formed.
        jobs = jobs[:1]
    try:
        refusals = [refusal(job, keyspace) for job in jobs]
        if any(refusals):
            await _confirm_settings(store, keyspace, filter(None, refusals))
        accepted = [job for job, error in zip(jobs, refusals, strict=True) if error is None]
        with closing(Losses(store.clock.monotonic())) as losses:
            replies = await _execute_accepted(store, keyspace, accepted, losses) if accepted else []
    except _OutdatedSettings as outdated:
        return await execute(store, outdated.current, jobs)
    if len(replies) < len(accepted):
        del refusals[jobs.index(accepted[len(replies)]) :]
    remaining = iter(replies)
    return [error or next(remaining) for error in refusals]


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


async def _execute_accepted(store: Store, keyspace: KeyspaceInfo, jobs: Sequence[Job], losses: Losses) -> list[Reply]:
    evaluation, deadline = Evaluation(store, keyspace, jobs), jobs[0].deadline
    urgent_at = deadline - _URGENT_SHARE * store.timeout_seconds
    while True:
        started_at = store.clock.monotonic()
        try:
            view, replies, refusals = await evaluation.run()
        except SETTINGS_ERRORS:
            await _confirm_settings(store, keyspace)
            raise
        except TooLarge:
            if not _is_mixed(jobs):
                raise
            return await _execute_in_halves(store, keyspace, jobs)
        except RedisError as error:
            store.record_refusal(error)
            return [error.as_reply()]
        jobs = jobs[: len(replies)]
        is_mixed = _is_mixed(jobs)
        if refusals := refusals + _keyspace_refusals(replies, jobs):
            await _confirm_settings(store, keyspace, refusals)
        written = [key for key, entry in view.entries.items() if entry.is_written]
        try:
            lost = (
                await store.turns.taken(written, losses)
                if keyspace.is_cp and store.clock.monotonic() < urgent_at
                else []
            )
            if is_mixed and not written:
                if not (lost := await evaluation.changed_keys(view)):
                    return replies
            elif not lost:
                if _is_one_increment(jobs, view):
                    return await _increment(store, view, jobs)
                await _write(store, view, jobs, written)
                return replies
        except Conflict as conflict:
            if not written and isinstance(conflict, TxnConflict):
                # The outdated replies can be as large as the new ones.
                replies.clear()
                if snapshot_replies := await evaluation.run_on_snapshot(conflict):
                    return snapshot_replies
            lost = _changed_keys(conflict, view)
        except ClientError as error:
            if isinstance(error, SETTINGS_ERRORS):
                await _confirm_settings(store, keyspace)
            is_script_denied = evaluation.has_scripts and isinstance(error, Unauthorized)
            may_spare_some = is_mixed or is_script_denied or isinstance(error, TooLarge | QuotaExceeded)
            if len(jobs) > 1 and may_spare_some and error.definite and not isinstance(error, TEMPORARY):
                losses.close()
                return await _execute_in_halves(store, keyspace, jobs)
            failure = error_reply(error, is_write=any(job.writes for job in jobs))
            store.record_refusal(failure)
            if is_script_denied and evaluation.denial is None:
                # Only the nodes know the role. The next run tells the script which of its commands are not allowed.
                evaluation.denial = failure
                continue
            break
        elapsed = min(store.clock.monotonic() - started_at, _LONGEST_CYCLE_SECONDS)
        if store.clock.monotonic() >= (latest_start := deadline - elapsed - SHORTEST_ATTEMPT_SECONDS):
            failure = _CONTENDED
            break
        if is_mixed:
            # Many keys would rarely all stay unchanged, and a busy key must not fail the commands on other keys.
            return await execute(store, keyspace, jobs[: len(jobs) // 2])
        await store.turns.wait(lost, losses, elapsed, min(urgent_at, latest_start))
    if is_mixed:
        # The keys were read at different moments, so without the commit the reads would have no order.
        return [failure if job.writes or failure.code != "UNKNOWN" else _NOT_COMMITTED for job in jobs]
    # A read must not fail, for example with NOPERM, only because it shared a commit with a write.
    return [failure if _needs_commit(job) else await evaluation.run_on_stored(job) for job in jobs]


def _changed_keys(conflict: Conflict, view: View) -> list[bytes]:
    if not isinstance(conflict, TxnConflict):
        return list(view.entries)
    return [key for key, current in conflict.current.items() if (current.rev or 0) != view.entries[key].rev]


async def _execute_in_halves(store: Store, keyspace: KeyspaceInfo, jobs: Sequence[Job]) -> list[Reply]:
    """Run jobs whose common request was refused, so that only those fail that are refused by themselves."""
    replies: list[Reply] = []
    middle = len(jobs) // 2
    for half in (jobs[:middle], jobs[middle:]):
        try:
            replies += await execute(store, keyspace, half)
        except ClientError as error:
            # The error must not replace the replies of the other half, which may have written.
            replies += [error_reply(error, is_write=False)] * len(half)
        if len(replies) < middle:
            break
    return replies


def _is_mixed(jobs: Sequence[Job]) -> bool:
    """Return whether the jobs differ in their keys. Only a transaction keeps the order of such jobs."""
    return any(job.keys != jobs[0].keys for job in jobs)


def _spreads(job: Job) -> bool:
    return isinstance(job.work, Call) and job.work.command.spreads


def _needs_commit(job: Job) -> bool:
    """Return whether a job writes, or may have to read several keys atomically."""
    return job.writes or job.has_scripts or (len(job.keys) > 1 and not _spreads(job))


def _share_tag(keys: Sequence[bytes], keyspace: KeyspaceInfo) -> bool:
    return len({tag_of(keyspace.placement, key) for key in keys}) <= 1


def _is_one_increment(jobs: Sequence[Job], view: View) -> bool:
    is_counter = len(view.entries) == 1 and all(job.kind == INCREMENT for job in jobs)
    return is_counter and len(view.entries[jobs[0].keys[0]].updates) == 1


async def _increment(store: Store, view: View, jobs: Sequence[Job]) -> list[Reply]:
    """Let the cluster add the sum of the increments, so that gateways do not conflict on a busy counter.

    The earlier read has only checked the value, because the cluster also accepts numbers such as ``007``.
    """
    ((key, entry),) = view.entries.items()
    (update,) = entry.updates
    assert isinstance(update, Increment)
    total = await store.increment(view.keyspace, key, update.by, jobs[0].deadline)
    view = View(view.keyspace, {key: Entry(b"%d" % (total - update.by), None, 0)}, view.now_ms)
    return [run(job.calls[0], view) for job in jobs]


async def _write(store: Store, view: View, jobs: Sequence[Job], written: Sequence[bytes]) -> None:
    keyspace, keys, deadline = view.keyspace, tuple(view.entries), jobs[0].deadline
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
