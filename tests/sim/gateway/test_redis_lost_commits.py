"""A commit whose outcome is unknown, and whose retry finds that another client has changed a key."""

import pytest

from kvbus.errors import RequestTimeout
from tests.sim.support.redis_gateway import simulated_cluster, simulated_gateway
from tests.sim.support.redis_replies import OK, Fails


class DelayedCommit:
    """Holds back the gateway's next transaction, and lets another client write ``key`` before the retry."""

    def __init__(self, cluster, gateway, keyspace: str, key: str = "k") -> None:
        self.other = cluster.client(keyspace=keyspace)
        self.before_call = {1: self._hold_back}
        self._key, self._send, self._calls = key, gateway.client.txn, 0
        gateway.client.txn = self._txn

    def arrive(self):
        return self.other.txn(**self._held)

    def _hold_back(self) -> None:
        self._held = self._options
        self.other.put(self._key, "other")
        raise RequestTimeout("no reply")

    async def _txn(self, **options):
        self._calls, self._options = self._calls + 1, options
        self.before_call.get(self._calls, lambda: None)()
        return await self._send(**options)


@pytest.fixture
def cluster():
    return simulated_cluster()


@pytest.fixture
def gateway(cluster):
    with simulated_gateway(cluster) as running:
        yield running


def test_the_command_runs_again_if_the_lost_commit_can_no_longer_apply(cluster, gateway):
    redis = gateway.connect()
    redis("SET k old")
    DelayedCommit(cluster, gateway, "one")
    assert redis.pipeline("APPEND k +") == [6]
    assert redis("GET k") == b"other+"


@pytest.mark.parametrize(("keyspace", "key"), [("one", "k"), ("tags", "k"), ("tags", "{t}k")])
def test_a_lost_commit_cannot_take_a_lock_after_it_was_refused(cluster, gateway, keyspace, key):
    redis, commit = gateway.connect(keyspace), DelayedCommit(cluster, gateway, keyspace, key)
    assert redis("SET", key, "mine", "NX") is None
    commit.other.delete(key)
    assert commit.arrive().replayed
    assert redis("DBSIZE") == 0


def test_a_lost_commit_that_arrives_before_the_fence_counts(cluster, gateway):
    redis, commit = gateway.connect(), DelayedCommit(cluster, gateway, "one")
    commit.before_call[3] = lambda: (commit.other.delete("k"), commit.arrive())
    assert redis.pipeline("SET k mine NX", "GET k") == [OK, b"mine"]


def test_the_outcome_stays_unknown_if_the_fence_is_lost_too(cluster, gateway):
    redis, commit = gateway.connect(), DelayedCommit(cluster, gateway, "one")

    def lose_reply():
        commit.other.txn(**commit._options)
        raise RequestTimeout("no reply")

    commit.before_call[3] = lose_reply
    assert redis("SET k mine NX") == Fails("^UNKNOWN")


def test_a_slow_failover_does_not_prevent_another_cycle(cluster, gateway):
    redis = gateway.connect()
    redis("SET k old")

    def fail_over():
        gateway.loop.now += 8
        cluster.client(keyspace="one").put("k", "other")

    gateway.client.before["txn"] = fail_over
    assert redis("APPEND k +") == 6
