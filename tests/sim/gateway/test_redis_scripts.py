"""Lua scripts in the gateway, with real workers and a simulated cluster."""

import os
import signal
from hashlib import sha1

import pytest
from structlog.testing import capture_logs

from kvbus.errors import RequestTimeout, Unauthorized
from kvbus.gateway.redis import evaluation
from kvbus.gateway.redis.scripts import cache, messages, pool
from kvbus.gateway.redis.scripts import script as script_module
from kvbus.gateway.redis.scripts.calls import FORBIDDEN
from kvbus.gateway.redis.session_commands import SESSION_COMMANDS
from kvbus.gateway.users import User
from tests.sim.support.redis_gateway import Error, packed, simulated_cluster, simulated_gateway
from tests.sim.support.redis_replies import OK, QUEUED, Fails, raising

pytestmark = pytest.mark.tier("nightly")


ADD = "return redis.call('SET', KEYS[1], (redis.call('GET', KEYS[1]) or 0) + 1) and redis.call('GET', KEYS[1])"
ENDLESS = "while true do end"


def sha_of(script: str) -> bytes:
    return sha1(script.encode()).hexdigest().encode()


@pytest.fixture(scope="module")
def cluster():
    return simulated_cluster(value_bytes=65_536)


@pytest.fixture(scope="module")
def gateway(cluster):
    with simulated_gateway(cluster) as running:
        yield running


@pytest.fixture
def redis(gateway):
    wire = gateway.connect("typed")
    assert wire.pipeline("FLUSHDB", "SCRIPT FLUSH") == [OK, OK]
    return wire


def raw(redis, *command) -> bytes:
    redis.received.clear()
    redis(*command)
    return bytes(redis.received)


@pytest.mark.parametrize(
    ("value", "resp2", "resp3"),
    [
        ("nil", b"$-1", b"_"),
        ("false", b"$-1", b"_"),
        ("true", b":1", b":1"),
        ("-3.99", b":-3", b":-3"),
        ("2^53", b":9007199254740992", b":9007199254740992"),
        ("0/0", b":-9223372036854775808", b":-9223372036854775808"),
        ("'\\255\\0'", b"$2 \xff\0", b"$2 \xff\0"),
        ("{1, 'a', {false}, nil, 5, x = 6}", b"*3 :1 $1 a *1 $-1", b"*3 :1 $1 a *1 _"),
        ("{[true] = 1}", b"*0", b"*0"),
        ("function() end", b"$-1", b"_"),
        ("redis.status_reply('FINE')", b"+FINE", b"+FINE"),
        ("{ok = 'a\\r\\n:1'}", b"+a  :1", b"+a  :1"),
        ("redis.error_reply('LIMIT \\255\\n')", b"-LIMIT \xff ", b"-LIMIT \xff "),
        ("redis.error_reply('oops')", b"-ERR oops", b"-ERR oops"),
        ("{double = 0.1}", b"$3 0.1", b",0.1"),
        ("{big_number = '12'}", b"$2 12", b"(12"),
        ("{verbatim_string = {format = 'txt', string = 'hi'}}", b"$2 hi", b"=6 txt:hi"),
        ("{map = {a = 1}}", b"*2 $1 a :1", b"%1 $1 a :1"),
        ("{set = {a = true}}", b"*1 $1 a", b"~1 $1 a"),
        ("redis.setresp(3) or {true, false}", b"*2 :1 :0", b"*2 #t #f"),
        ("setmetatable({}, {__index = function() return 1 end})", b"*0", b"*0"),
    ],
)
def test_return_values_follow_the_rules_of_redis(redis, value, resp2, resp3):
    for version, expected in ((2, resp2), (3, resp3)):
        redis("HELLO", version)
        assert raw(redis, "EVAL", f"return {value}", 0).replace(b"\r\n", b" ") == expected + b" "


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("redis.call('GET', 'none') == false", 1),
        ("redis.setresp(3) or redis.call('GET', 'none') == nil", 1),
        ("redis.call('SET', 'k', 2^53 - 1).ok .. redis.call('GET', 'k')", b"OK9007199254740991"),
        ("redis.call('ECHO', 0.1 + 0.2)", b"0.30000000000000004"),
        ("redis.call('INCR', 'k') + 1", 2),
        ("redis.call('HSET', 'k', 'f', 'v') and redis.call('HGETALL', 'k')", [b"f", b"v"]),
        ("redis.setresp(3) or redis.call('HSET', 'k', 'f', 'v') and redis.call('HGETALL', 'k').map.f", b"v"),
        ("redis.setresp(3) or redis.call('SADD', 'k', 'm') and redis.call('SMEMBERS', 'k').set.m", 1),
        ("#redis.call('TIME')", 2),
        ("redis.call('EXISTS', 'k', unpack(cjson.decode('[' .. string.rep('1,', 7998) .. '1]')))", 0),
        ("redis.call('GET', 'k', nil)", Fails("must be strings or integers")),
        ("redis.sha1hex('')", b"da39a3ee5e6b4b0d3255bfef95601890afd80709"),
        ("redis.pcall('INCRBY', 'k', 'x').err", b"ERR value is not an integer or out of range"),
        ("select(2, pcall(redis.call, 'INCRBY', 'k', 'x'))", b"ERR value is not an integer or out of range"),
        ("1,\n\nredis.call('GET')", Fails(r"^ERR Wrong number of args.* script: \w{40}, on @user_script:3\.$")),
        ("redis.call('GET', {})", Fails("must be strings or integers")),
        ("redis.call('GET', '')", Fails("a key must have")),
        ("redis.call('LPUSH', 'k', 1)", Fails("has no lists")),
        ("redis.call('FLUSHALL')", Fails("not allowed from script")),
        ("error({err = 'MINE went wrong'})", Fails("^MINE went wrong script")),
        ("error()", Fails("^ERR unknown error")),
        ("coroutine.yield(1)", Fails("attempt to yield")),
        ("bit.band(1)", Fails("has no Lua library bit")),
        ("(", Fails("^ERR Error compiling script")),
        ("cjson.encode({1, 'a/\\n\\255', {}, {k = cjson.null}, 0.5})", b'[1,"a\\/\\n\xff",{},{"k":null},0.5]'),
        ("cjson.encode({[1] = true, [3] = 1e15})", b"[true,null,1e+15]"),
        ("cjson.encode({[100] = 1})", Fails("excessively sparse")),
        ("cjson.encode(0/0)", Fails("must not be NaN")),
        ("cjson.encode(next)", Fails("type not supported")),
        ("(function(t) t[1] = t; return cjson.encode(t) end)({})", Fails("excessive nesting")),
        ('cjson.decode(\'{"a": [1, "\\\\u00e9\\255", true]}\').a', [1, b"\xc3\xa9\xff", 1]),
        ("cjson.decode('[null]')[1] == cjson.null", 1),
        ("cjson.decode('{')", Fails("Invalid JSON")),
        ("cjson.decode(string.rep('[', 100000))", Fails("too many nested")),
    ],
)
def test_the_libraries_of_a_script(redis, expression, expected):
    assert redis("EVAL", f"return {expression}", 1, "k") == expected


def test_every_command_of_the_gateway_is_served_or_refused_by_name():
    assert FORBIDDEN | {b"PING", b"ECHO", b"TIME"} == set(SESSION_COMMANDS)


def test_writes_before_an_error_are_kept(redis):
    assert redis("EVAL", "redis.call('SET', KEYS[1], ARGV[1]); error('late')", 1, "k", "v") == Fails("late")
    assert redis("GET k") == b"v"


def test_a_script_runs_again_if_another_client_changes_its_key(cluster, gateway, redis):
    gateway.client.before["txn"] = lambda: cluster.client().put("k", "10", keyspace="typed")
    assert redis("EVAL", ADD, 1, "k") == b"11"


def test_a_script_that_keeps_a_ttl_is_applied_once_after_a_lost_reply(gateway, redis):
    redis("SET k 1 EX 100")
    gateway.client.after["txn"] = raising(RequestTimeout("no reply"))
    assert redis("EVAL", "return redis.call('INCR', KEYS[1])", 1, "k") == 2
    assert not gateway.client.after
    assert redis("GET k") == b"2"
    assert 0 < redis("TTL k") <= 100


def test_pipelined_scripts_on_a_key_run_in_order_and_share_a_commit(gateway, redis, monkeypatch):
    monkeypatch.setattr(evaluation, "_GROUP_SECONDS", float("inf"))
    gateway.client.calls.clear()
    replies = redis.pipeline(("EVAL", ADD, 1, "new"), *[("EVALSHA", sha_of(ADD), 1, "new")] * 9)
    assert replies == [b"%d" % number for number in range(1, 11)]
    assert gateway.client.calls.count("txn") == 1


def test_a_script_without_keys_keeps_its_place_in_a_pipeline(redis):
    script = ("EVAL", "return redis.call('INCR', 'k')", 0)
    assert redis.pipeline("SET k 5", script, "GET k") == [OK, 6, b"6"]


def test_undeclared_keys_are_read_together_and_checked_at_the_commit(cluster, gateway, redis):
    redis.pipeline(*(f"SET n{index} 1" for index in range(50)))
    script = "local sum = 0; for i = 0, 49 do sum = sum + (redis.call('GET', 'n' .. i) or 0) end "
    gateway.client.calls.clear()
    gateway.client.before["txn"] = lambda: cluster.client().put("n7", "2", keyspace="typed")
    assert redis("EVAL", script + "return redis.call('INCRBY', KEYS[1], sum)", 1, "sum") == 51
    assert gateway.client.calls.count("get_many") < 10


def test_a_script_may_wait_for_an_undeclared_key_or_choose_one_at_random(redis):
    redis("SET flag up")
    assert redis("EVAL", "while not redis.call('GET', 'flag') do end return 1", 0) == 1
    assert redis("EVAL", "return redis.call('INCR', 'k' .. math.random(1e9))", 0) == 1
    assert redis("EVAL", "return math.random(1e9)", 0) != redis("EVAL", "return math.random(1e9)", 0)


def test_a_script_may_name_a_key_after_the_time(gateway, redis):
    gateway.loop.now = 1_800_000_000

    def let_a_second_pass():
        gateway.loop.now += 1

    # The first run finds the key's name, and the second run follows the read of that key.
    gateway.client.before["get_many"] = let_a_second_pass
    script = "local key = 'event:' .. redis.call('TIME')[1]; redis.call('SET', key, 1); return key"
    assert redis("EVAL", script, 0) == b"event:1800000000"
    assert gateway.loop.now > 1_800_000_001
    assert redis("GET event:1800000000") == b"1"


def test_the_number_of_undeclared_keys_is_limited(redis):
    assert redis("EVAL", "for i = 1, 1e9 do redis.call('SET', i, i) end", 0) == Fails("may use 1024 keys")
    assert redis("DBSIZE") == 0


def test_other_placements_need_declared_keys_with_one_tag(gateway):
    redis = gateway.connect("tags")
    assert redis("EVAL", ADD, 2, "{a}1", "{a}2") == b"1"
    assert redis("EVAL", ADD, 2, "a", "b") == Fails("^CROSSSLOT")
    assert redis("EVAL", "return redis.call('GET', 'b')", 1, "a") == Fails("^CROSSSLOT .* not in KEYS")


def test_an_ap_keyspace_refuses_scripts(gateway):
    redis = gateway.connect("default")
    assert redis.pipeline(("EVAL", ADD, 1, "k"), ("EVAL", "return 1", 0)) == [Fails("needs a CP keyspace")] * 2


def test_scripts_are_part_of_a_transaction(redis):
    commands = [("SET k 1",), ("EVAL", ADD, 1, "k"), ("EVALSHA", "0" * 40, 0), ("EVAL", "error('x')", 0)]
    commands += [("EVAL", "return redis.call('INCR', 'other')", 0), ("SCRIPT", "LOAD", "return 1"), ("INCR k",)]
    assert redis.pipeline("MULTI", *commands, "GET other") == [OK] + [QUEUED] * 8
    assert redis("EXEC") == [OK, b"2", Fails("^NOSCRIPT"), Fails("x"), 1, sha_of("return 1"), 3, b"1"]
    assert redis.pipeline("MULTI", ("EVAL", "return 7", 0), "EXEC")[-1] == [7]


def test_a_transaction_whose_watched_key_has_changed_runs_no_script(gateway, redis):
    redis("WATCH k")
    gateway.connect("typed")("SET k 5")
    assert redis.pipeline("MULTI", ("EVAL", ADD, 1, "k"), "EXEC", "GET k")[2:] == [None, b"5"]


@pytest.mark.parametrize(
    "call", [("EVAL_RO", ADD), ("EVALSHA_RO", sha_of(ADD)), ("EVAL", f"#!lua flags=no-writes\n{ADD}")]
)
def test_a_read_only_script_cannot_write(redis, call):
    redis("SCRIPT", "LOAD", ADD)
    assert redis(*call, 1, "k") == Fails("Write commands are not allowed from read-only scripts")
    assert redis("EXISTS k") == 0


def test_the_role_applies_to_each_command_of_a_script(cluster):
    with simulated_gateway(cluster) as gateway:
        redis = gateway.connect("typed")
        redis("MSET k 1 other 2")

        check_revisions = gateway.client.txn

        async def deny(**options):
            if options["put"] or options["delete"]:
                raise Unauthorized("shop has the role read")
            return await check_revisions(**options)

        gateway.client.txn = deny
        scripts = [ADD, "return {redis.pcall('DEL', KEYS[1]).err, redis.call('MGET', KEYS[1], 'other')}"]
        assert redis.pipeline(*[("EVAL", each, 1, "k") for each in scripts], ("EVAL", "return 1", 1, "k")) == [
            Fails("^NOPERM shop has the role read"),
            [b"NOPERM shop has the role read", [b"1", b"2"]],
            1,
        ]


def test_the_cache_keeps_valid_scripts_until_it_is_flushed(redis):
    assert redis("SCRIPT", "LOAD", "return ARGV") == (sha := sha_of("return ARGV"))
    assert redis("SCRIPT", "LOAD", "return (") == Fails("Error compiling")
    assert redis("SCRIPT", "EXISTS", sha, sha_of("return (")) == [1, 0]
    assert redis("EVALSHA", sha.upper(), 0, "a") == [b"a"]
    assert redis.pipeline("SCRIPT FLUSH ASYNC", ("EVALSHA", sha, 0)) == [OK, Fails("^NOSCRIPT")]


@pytest.mark.parametrize(("limit", "value"), [("MAX_SCRIPTS", 2), ("MAX_BYTES", 20)])
def test_the_cache_evicts_the_least_recently_used_script(redis, monkeypatch, limit, value):
    monkeypatch.setattr(cache, limit, value)
    redis.pipeline(*[("EVAL", f"return {number}", 0) for number in (1, 2, 1, 3)])
    assert redis("SCRIPT", "EXISTS", *(sha_of(f"return {number}") for number in (1, 2, 3))) == [1, 0, 1]


def test_each_user_has_a_cache_of_its_own(gateway, redis):
    other = gateway.connect()
    gateway.run(lambda: other._protocol._session.select(User("other", gateway.client, clock=gateway.service.clock), 0))
    sha = redis("SCRIPT", "LOAD", "return 1")
    assert other.pipeline(("EVALSHA", sha, 0), "SCRIPT FLUSH") == [Fails("^NOSCRIPT"), OK]
    assert redis("EVALSHA", sha, 0) == 1


@pytest.mark.parametrize(
    ("command", "message"),
    [
        (("EVAL", "return 1", -1), "can't be negative"),
        (("EVAL", "return 1", 1), "greater than number of args"),
        (("EVAL", "return 1", "x"), "not an integer"),
        (("EVAL", "#!python\nreturn 1", 0), "Unexpected engine"),
        (("EVAL", "#!lua flags=fast\nreturn 1", 0), "Unexpected flag"),
        (("SCRIPT", "KILL"), "has only SCRIPT LOAD"),
    ],
)
def test_invalid_requests(redis, command, message):
    assert redis(*command) == Fails(message)


def test_scripts_can_be_turned_off(cluster):
    with simulated_gateway(cluster, scripts=False) as gateway:
        replies = gateway.connect().pipeline(("EVAL", "return 1", 0), "EVALSHA_RO a 0", "SCRIPT LOAD x")
        assert replies == [Fails("without --no-scripts")] * 3


def test_invented_error_codes_are_not_metric_labels(gateway, redis):
    assert redis("EVAL", "return {err = 'INVENTED code'}", 0) == Error("INVENTED code")
    assert "INVENTED" not in str(list(gateway.metrics.errors.collect()))


@pytest.mark.parametrize(
    "script",
    [
        ENDLESS,
        f"while true do pcall(function() {ENDLESS} end) end",
        "string.find(string.rep('a', 100), string.rep('a*', 30) .. 'b')",
    ],
)
def test_a_script_that_exceeds_its_cpu_time_writes_nothing_and_delays_nobody(gateway, redis, script):
    redis.send(packed(("EVAL", f"redis.call('SET', KEYS[1], 1); {script}", 1, "k")))
    redis.received.clear()
    assert gateway.connect("typed")("INCR other") == 1
    assert redis.received == b""
    assert redis.replies(1) == [Fails("250 ms of CPU time")]
    assert redis("EVAL", ADD, 1, "k") == b"1"


def test_a_script_that_exceeds_its_memory_writes_nothing(redis):
    # On a busy machine, the time limit may apply first. The sandbox's unit tests check the message.
    script = "redis.call('SET', KEYS[1], 1); local s = 'x'; while true do s = s .. s end"
    assert redis("EVAL", script, 1, "k") == Fails("nothing was written")
    assert redis("EVAL", ADD, 1, "k") == b"1"


def test_refusals_are_logged_even_if_the_script_catches_them(cluster):
    scripts = ["redis.pcall('LPUSH', 'k', 1)", "redis.pcall('KEYS', '*')", "pcall(function() return bit end)"]
    scripts += ["local t = string.rep('x', 1e5); for i = 1, 50 do t = {t, t} end return t"]
    with simulated_gateway(cluster) as gateway, capture_logs() as logs:
        gateway.connect().pipeline(*[("EVAL", script, 0) for script in scripts])
    kinds = [each["kind"] for each in logs if each["event"] == "redis_refused"]
    assert kinds == ["lists", "script_command", "script_library", "script_limit"]


def test_a_script_that_crashes_lua_fails_alone(redis):
    # The pattern matcher of Lua 5.1 recurses without a limit.
    script = "redis.call('SET', KEYS[1], 1); string.find(string.rep('a', 1e6), string.rep('a?', 1e6))"
    assert redis("EVAL", script, 1, "k") == Fails("nothing was written")
    assert redis("EVAL", ADD, 1, "k") == b"1"


def test_the_unsent_replies_of_a_connection_are_limited(redis, monkeypatch):
    monkeypatch.setattr(evaluation, "_GROUP_SECONDS", float("inf"))
    monkeypatch.setattr(script_module, "MAX_UNSENT_BYTES", 25_000)
    large = ("EVAL", "return redis.call('INCR', KEYS[1]) and string.rep('x', 10000)", 1, "k")
    assert redis.pipeline(*[large] * 3, "GET k") == [b"x" * 10_000] * 2 + [Fails("unsent replies"), b"2"]
    assert [redis(*large) for _ in range(3)] == [b"x" * 10_000] * 3


def test_an_idle_worker_that_has_died_is_replaced(gateway, redis):
    assert redis("EVAL", "return 1", 0) == 1
    workers = list(gateway.service.script_pool._idle)
    for worker in workers:
        os.kill(worker.pid, signal.SIGKILL)
    redis.wait(lambda: all(worker.returncode is not None for worker in workers))
    assert redis("EVAL", "return 2", 0) == 2


def test_a_transaction_whose_scripts_miss_the_deadline_writes_nothing(cluster, monkeypatch):
    exchange = pool._exchange

    async def take_250_ms(worker, request):
        gateway.loop.now += 0.25
        return await exchange(worker, request)

    monkeypatch.setattr(pool, "_exchange", take_250_ms)
    with simulated_gateway(cluster, deadline_ms=500) as gateway:
        redis = gateway.connect("typed")
        replies = redis.pipeline("MULTI", "SET late 1", *[("EVAL", "return 1", 0)] * 2, "EXEC")
        assert replies[-1] == Fails("^TRYAGAIN the gateway is busy")
    assert cluster.client().get("late", keyspace="typed").values == []


def test_a_script_that_has_started_is_not_cancelled_for_its_wait(gateway, redis, monkeypatch):
    exchange = pool._exchange

    async def start_late(worker, request):
        # A script may wait for half of the deadline of 15 s.
        gateway.loop.now += 7.5
        return await exchange(worker, request)

    assert redis("EVAL", ADD, 1, "k") == b"1"
    monkeypatch.setattr(pool, "_exchange", start_late)
    assert redis("EVAL", ADD, 1, "k") == b"2"


def test_a_slow_group_is_committed_in_parts_and_in_order(gateway, redis, monkeypatch):
    monkeypatch.setattr(evaluation, "_GROUP_SECONDS", 0)
    gateway.client.calls.clear()
    assert redis.pipeline(*[("EVAL", ADD, 1, "parts")] * 3) == [b"1", b"2", b"3"]
    assert gateway.client.calls.count("txn") == 3


@pytest.mark.parametrize("prefix", ["", "p" * 2000], ids=["empty", "long"])
def test_keys_may_contain_text_that_is_not_used_as_a_key(redis, prefix):
    script = ("EVAL", "return redis.call('INCR', 'k')", 1, prefix)
    assert redis.pipeline(script, "GET k") == [1, b"1"]
    assert redis.pipeline("MULTI", script, "EXEC", ("EVAL", ADD, 1, prefix))[-2:] == [[2], Fails("a key must have")]


def test_a_script_that_catches_a_refusal_keeps_its_writes(redis):
    script = "redis.call('SET', 'k', 1) return redis.pcall('LPUSH', 'list', 1).err and 'caught'"
    assert redis.pipeline("MULTI", ("EVAL", script, 0), "EXEC", "GET k")[-2:] == [[b"caught"], b"1"]


def test_a_refusal_in_a_void_run_does_not_discard_the_transaction(redis):
    assert redis.pipeline(("SET", "k", "x" * 10_000), "SET flag 1") == [OK, OK]
    script = ("EVAL", "if redis.call('GET', 'flag') then redis.call('DEL', KEYS[1]) end", 1, "k")
    assert redis.pipeline("MULTI", script, ("APPEND", "k", "x" * 1000), "EXEC")[-1] == [None, 1000]


@pytest.mark.parametrize("command", ["SPOP", "SRANDMEMBER"])
def test_a_script_may_use_a_key_for_each_random_member(redis, command):
    assert redis("SADD", "codes", *range(3000)) == 3000
    script = f"for _, code in ipairs(redis.call('{command}', KEYS[1], 20)) do redis.call('SET', code, 1) end return 1"
    assert redis.pipeline(*[("EVAL", script, 1, "codes")] * 8) == [1] * 8
    if command == "SPOP":
        assert redis.pipeline("SCARD codes", "DBSIZE") == [2840, 161]


@pytest.mark.parametrize(
    ("write", "read"),
    [("SET # 2", "redis.call('GET', i)"), ('HSET # f {"n":2}', "cjson.decode(redis.call('HGET', i, 'f')).n")],
)
def test_a_script_that_fails_on_missing_values_finds_its_keys_in_a_few_reads(gateway, redis, write, read):
    redis.pipeline("MULTI", *(write.replace("#", str(number)) for number in range(100)), "EXEC")
    gateway.client.calls.clear()
    assert redis("EVAL", f"local sum = 0 for i = 0, 99 do sum = sum + {read} end return sum", 0) == 200
    assert gateway.client.calls.count("get_many") < 10


def test_wrongly_guessed_keys_do_not_count_towards_the_limit(redis):
    redis("MSET 1 5 2 5 3 0")
    assert redis("EVAL", "local i = 1 while redis.call('GET', i) + 0 > 0 do i = i + 1 end return i", 0) == 3


def test_a_script_in_a_transaction_is_charged_only_for_its_own_keys(redis, monkeypatch):
    monkeypatch.setattr(messages, "MAX_FRAME_BYTES", 15_000)
    redis("MSET", "a", "x" * 10_000, "b", "x" * 10_000)
    scripts = [("EVAL", "return redis.call('STRLEN', KEYS[1])", 1, key) for key in "ab"]
    assert redis.pipeline("MULTI", *scripts, "EXEC")[-1] == [10_000] * 2


def test_a_script_may_use_the_other_keys_of_its_transaction_with_any_placement(gateway):
    script = ("EVAL", "return redis.call('INCR', '{t}a')", 1, "{t}b")
    assert gateway.connect("tags").pipeline("MULTI", "SET {t}a 4", script, "EXEC")[-1] == [OK, 5]


def test_scripts_that_conflict_on_an_undeclared_key_retry_one_at_a_time(gateway, redis):
    wires, read = [gateway.connect("typed") for _ in range(20)], gateway.client.calls.count("get_many")
    for wire in wires:
        wire.send(packed(("EVAL", "return redis.call('INCR', 'shared')", 0)))
    assert sorted(wire.replies(1)[0] for wire in wires) == list(range(1, 21))
    assert gateway.client.calls.count("get_many") - read <= 2.5 * len(wires)
