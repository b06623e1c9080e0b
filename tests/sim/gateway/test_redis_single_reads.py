"""Commands that read several keys of one tag read them once if the revisions prove that the read is a snapshot."""

from random import Random

import pytest

from kvbus.gateway.redis.requests.snapshots import CommittedRevisions
from tests.sim.support.redis_gateway import simulated_cluster, simulated_gateway

READS = [["GET a", "GET b"], ["MGET a b"], ["GET a", "STRLEN b"], ["MULTI", "GET a", "GET b", "EXEC"]]


@pytest.fixture
def cluster():
    return simulated_cluster()


@pytest.fixture
def gateway(cluster):
    with simulated_gateway(cluster) as running:
        yield running


def count_requests(gateway, redis, *commands):
    gateway.client.calls.clear()
    redis.pipeline(*commands)
    return sum(call != "hello" for call in gateway.client.calls)


@pytest.mark.parametrize("commands", READS, ids=" ".join)
def test_keys_are_read_once_unless_one_is_newer_than_every_earlier_read_or_missing(gateway, commands):
    redis = gateway.connect()
    for change in ("MSET a 1 b 1", "SET b 2"):
        redis(change)
        assert [count_requests(gateway, redis, *commands) for _ in range(2)] == [2, 1]
    redis("DEL b")
    assert [count_requests(gateway, redis, *commands) for _ in range(2)] == [2, 2]


@pytest.mark.parametrize("commands", [["MULTI", "GET a", "TTL b", "EXEC"], ["WATCH a", "MULTI", "GET b", "EXEC"]])
def test_commit_checks_a_ttl_and_a_watch_whatever_the_revisions(gateway, commands):
    redis = gateway.connect()
    redis.pipeline("MSET a 1 b 1", *commands)
    count_requests(gateway, redis, *commands)
    assert "txn" in gateway.client.calls


def test_revision_of_one_tag_proves_nothing_about_another(gateway):
    redis = gateway.connect("tags")
    redis("MSET {t}a 1 {t}b 1")
    for _ in range(5):
        redis("MSET {u}a 1 {u}b 1")
    redis("MGET {u}a {u}b")
    assert count_requests(gateway, redis, "MGET {t}a {t}b") == 2


@pytest.mark.parametrize("is_idle", [False, True])
def test_revisions_are_forgotten_with_the_description_of_the_keyspace(gateway, is_idle):
    redis = gateway.connect("typed")
    redis("MSET a 1 b 1")
    redis("MGET a b")
    gateway.loop.now += 60 if is_idle else 6
    if not is_idle:
        redis("GET a")
    assert count_requests(gateway, redis, "MGET a b") == 2


def test_read_is_judged_by_the_revisions_that_were_known_when_it_began():
    committed = CommittedRevisions(0)
    earlier, later = committed.begin_read(b"t"), committed.begin_read(b"t")
    assert not later([5, 9])
    assert not earlier([5, 7])
    assert committed.begin_read(b"t")([5, 9])


def test_revision_from_before_a_restore_proves_nothing():
    committed = CommittedRevisions(1000)
    committed.begin_read(b"")([1005])
    assert committed.begin_read(b"")([1001, 1005])
    assert not committed.begin_read(b"")([1, 7])


@pytest.mark.parametrize("seed", range(3))
def test_generated_pipelines_keep_their_order_while_writes_fall_between_the_keys_of_a_batch(cluster, gateway, seed):
    def write(changes):
        puts = {key: value for key, value in changes.items() if value}
        python.txn(put=puts, delete=[*changes.keys() - puts.keys()])
        states.append(states[-1] | changes)

    async def read_one_by_one(keys, **options):
        replies = {}
        for key in rng.sample(keys, len(keys)):
            if is_busy and rng.random() < 0.5:
                # A key that is missing in two reads can have existed in between, so no key returns within a round.
                present = [each for each in names if states[-1][each]]
                changed = rng.sample(present, min(2, len(present)))
                write({each: None if rng.random() < 0.2 else b"%d" % len(states) for each in changed} or {b"x": b"x"})
            (replies[key],) = await send([key], **options)
        return [replies[key] for key in keys]

    rng, names, states = Random(seed), [b"a", b"b", b"c", b"d"], [{}]
    redis, python, send = gateway.connect(), cluster.client(keyspace="one"), gateway.client.get_many
    gateway.client.get_many = read_one_by_one
    for _ in range(25):
        write(dict.fromkeys(names, b"%d" % len(states)))
        for is_busy in (False, True):  # the quiet round lets the gateway learn the latest revision
            reads = [rng.sample(names, rng.choice([1, 1, 1, 3])) for _ in range(rng.randint(1, 4))]
            moment = len(states) - 1
            replies = redis.pipeline(*(("GET" if len(keys) == 1 else "MGET", *keys) for keys in reads))
            for keys, reply in zip(reads, replies, strict=True):
                values = [reply] if len(keys) == 1 else reply
                fitting = [at for at in range(moment, len(states)) if [*map(states[at].get, keys)] == values]
                assert fitting, (is_busy, reads, replies)
                moment = fitting[0]
