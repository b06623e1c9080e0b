"""The commands on several sets, random members, and the cost of commands on large hashes and sets."""

from time import process_time

import pytest
from structlog.testing import capture_logs

from kvbus.gateway.redis import evaluation, replies
from tests.sim.support.redis_gateway import packed, simulated_cluster, simulated_gateway
from tests.sim.support.redis_replies import Fails

pytestmark = pytest.mark.tier("nightly")


@pytest.fixture(scope="module")
def gateway():
    with simulated_gateway(simulated_cluster(value_bytes=65_536)) as running:
        yield running


@pytest.fixture
def redis(gateway):
    wire = gateway.connect("typed")
    wire.pipeline("FLUSHDB", "SADD a 1 2 3", "SADD b 3 4", "SET text x EX 100")
    return wire


def transact(redis, *commands):
    return redis.pipeline("MULTI", *commands, "EXEC")[-1]


@pytest.mark.parametrize(("name", "members"), [("SUNION", b"1 2 3 4"), ("SINTER", b"3"), ("SDIFF", b"1 2")])
def test_sets_are_combined_and_stored(redis, name, members):
    members = members.split()
    assert redis.pipeline(f"{name} a b", f"{name} none text") == [members, Fails("^WRONGTYPE")]
    assert redis.pipeline(f"{name}STORE text a b", "SMEMBERS text", "TTL text") == [len(members), members, -1]
    assert redis.pipeline(f"{name}STORE text none", "EXISTS text") == [0, 0]


def test_a_member_moves_only_if_the_target_takes_it(redis):
    moves = ["SMOVE a b 1", "SMOVE a b 9", "SMOVE a a 2", "SMOVE a text 2", "SMOVE none text 2"]
    assert redis.pipeline(*moves) == [1, 0, 1, Fails("^WRONGTYPE"), 0]
    assert redis("SADD", "full", *(b"%048d" % number for number in range(1024))) == 1024
    assert redis.pipeline("SMOVE a full 2", "SUNIONSTORE a full b") == [Fails("a set may have")] * 2
    assert redis.pipeline("SMEMBERS a", "SMEMBERS b") == [[b"2", b"3"], [b"1", b"3", b"4"]]


def test_random_members_follow_the_edits_of_a_transaction(redis):
    one, _, _, every, repeated = transact(
        redis, "SRANDMEMBER a", "SREM a 1", "SADD a 7", "SRANDMEMBER a 9", "SRANDMEMBER a -200"
    )
    assert one in (b"1", b"2", b"3")
    assert sorted(every) == sorted(set(repeated)) == [b"2", b"3", b"7"]
    assert len(repeated) == 200
    assert redis.pipeline("SRANDMEMBER none", "SRANDMEMBER none -2", "SRANDMEMBER a -999999") == [
        None,
        [],
        Fails("at most"),
    ]


def test_an_edit_changes_neither_an_earlier_reply_nor_a_renamed_key(redis):
    found = transact(redis, "SADD s 1", "SMEMBERS s", "SADD s 2", "RENAME s t", "SADD s 3", "SMEMBERS t")
    assert (found[1], found[-1]) == ([b"1"], [b"1", b"2"])
    assert transact(redis, "HSET h f 1", "HGETALL h", "HSET h f 2")[1] == [b"f", b"1"]


@pytest.mark.parametrize(
    "edit", [("SADD {} x", "SREM {} x"), ("SADD {} x", "SPOP {} 0"), ("HSET {}h x 1", "HDEL {}h x")]
)
def test_the_cost_of_an_edit_does_not_depend_on_the_size_of_the_key(redis, edit):
    assert redis.pipeline(("SADD", "large", *range(3000)), ("HSET", "largeh", *range(5000))) == [3000, 2500]
    seconds = {}
    for key in ("small", "large"):
        started_at = process_time()
        assert len(transact(redis, *[each.format(key) for each in edit] * 1000)) == 2000
        seconds[key] = process_time() - started_at
    assert seconds["large"] < 5 * seconds["small"]


@pytest.mark.parametrize(("module", "step"), [(evaluation, "_STEP_SECONDS"), (replies, "_PARTS_PER_STEP")])
def test_other_connections_are_served_while_a_transaction_runs_or_is_encoded(gateway, redis, monkeypatch, module, step):
    monkeypatch.setattr(module, step, 0)
    redis.pipeline("MULTI", *["SMEMBERS b"] * 300)
    redis.received.clear()
    redis.send(packed("EXEC"))
    other = gateway.connect("typed")
    assert [other("INCR n") for _ in range(3)] == [1, 2, 3]
    assert redis.received == b""
    assert redis.replies(1) == [[[b"3", b"4"]] * 300]


def test_a_transaction_that_runs_out_of_time_writes_nothing_and_fails_alone(gateway, redis, monkeypatch):
    run = evaluation.run

    def run_slowly(call, view):
        gateway.loop.now += 0.04
        return run(call, view)

    monkeypatch.setattr(evaluation, "run", run_slowly)
    transaction = ["MULTI", *["SADD b 6"] * 400, "EXEC"]
    assert redis.pipeline(*transaction)[-1] == Fails("^TRYAGAIN the transaction did not finish")
    found = redis.pipeline("SADD b 5", *transaction)
    assert (found[0], found[-1]) == (1, Fails("^TRYAGAIN this command or .* nothing was written"))
    assert redis("SMEMBERS b") == [b"3", b"4", b"5"]


def test_a_command_of_redis_is_logged_as_refused_but_an_unknown_word_is_not(redis):
    with capture_logs() as logs:
        redis.pipeline("RESTORE k 0 x", "PFADD k x", "pfadd k x", "secret")
    assert [each["kind"] for each in logs] == ["RDB format", "pfadd"]
