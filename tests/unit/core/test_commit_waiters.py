"""Callbacks that wait for the commit log."""

from types import SimpleNamespace

from kvbus.core.commit_waiters import CommitWaiters
from kvbus.core.tick import Effects, Tick


def test_batch_after_the_last_durable_one_is_reported_as_failed():
    waiters, outcomes = CommitWaiters(SimpleNamespace(applied_lsn=2, durable_lsn=0)), {}
    for lsn in (1, 2):
        waiters.when_durable(lsn, lambda is_durable, now, out, lsn=lsn: outcomes.update({lsn: is_durable}))
    tick = Tick(0.0, 0)
    tick.persisted, tick.append_failed = 1, True
    waiters.take(tick, Effects())
    assert outcomes == {1: True, 2: False}
