"""The cache of the cluster's facts bounds their age, and concurrent calls share its requests."""

import pytest

from kvbus.client.api.operation import Operation
from kvbus.client.api.options import RequestParams
from kvbus.client.failures import Unreachable
from kvbus.client.machine.facts_cache import FactsCache


@pytest.fixture
def cache():
    return FactsCache(lambda facts, now: None)


def ask(cache, now, max_age_seconds=10, deadline_ms=5000):
    """Return a new operation, followed by the request that it has caused, if any."""
    operation = Operation("facts", RequestParams("default", deadline_ms, (("max_age_seconds", max_age_seconds),)), None)
    operation.deadline = now + deadline_ms / 1000
    return operation, *cache.ask(operation, now)


def test_age_counts_from_the_request(cache):
    first, request = ask(cache, 0)
    request.settle({"keyspaces": {"a": {}}})
    (cached,) = ask(cache, 10)
    assert cached.outcome is first.outcome
    assert [*cached.outcome.keyspaces] == ["a"]
    outdated, _ = ask(cache, 10.1)
    assert outdated.outcome is None


def test_error_is_shared_but_not_cached(cache):
    (first, request), (second,) = ask(cache, 0), ask(cache, 0.01)
    request.settle(error := Unreachable("down"))
    assert first.outcome is second.outcome is error
    assert len(ask(cache, 0.02)) == 2


def test_call_that_needs_new_facts_shares_no_earlier_request(cache):
    assert [len(ask(cache, now, max_age_seconds=0)) for now in (0, 0, 0.001)] == [2, 1, 2]


@pytest.mark.parametrize("deadline_ms", [100, 60_000])
def test_call_keeps_its_own_deadline(cache, deadline_ms):
    ask(cache, 0)
    operation, request = ask(cache, 0, deadline_ms=deadline_ms)
    assert request.deadline == operation.deadline


def test_late_reply_does_not_replace_a_newer_one(cache):
    (_, older), (new, newer) = ask(cache, 0), ask(cache, 1)
    newer.settle({})
    older.settle({})
    assert ask(cache, 2)[0].outcome is new.outcome
