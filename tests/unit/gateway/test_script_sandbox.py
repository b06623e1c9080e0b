"""A script cannot reach files, processes, Python objects or the state of another script."""

import gc
import sys

import pytest

from kvbus.gateway.redis.scripts import sandbox
from kvbus.gateway.redis.scripts.calls import Calls
from kvbus.gateway.redis.scripts.messages import LimitExceeded, Request
from kvbus.gateway.redis.view import KeyspaceInfo
from tests.programs import output_of

GLOBALS = (
    "ARGV KEYS _G _VERSION assert cjson collectgarbage coroutine error gcinfo getmetatable ipairs loadstring math next "
    "os pairs pcall rawequal rawget rawset redis select server setmetatable string table tonumber tostring type unpack "
    "xpcall"
)


def run(script: str | bytes, *arguments: bytes) -> bytes:
    source = script.encode() if isinstance(script, str) else script
    keyspace = KeyspaceInfo("k", is_cp=True, is_typed=True, placement="one", value_bytes=1000)
    return sandbox.run_script(Request(source, b"sha", [], list(arguments), 1, False, "", tuple(keyspace), {}, 0)).reply


def test_a_script_sees_only_the_allowed_globals():
    everything = sandbox.State().execute(
        b"local names = ''; for k in pairs(_G) do names = names .. ' ' .. k end return names"
    )
    names = sorted({*everything.decode().split(), *GLOBALS.split()})
    assert {"io", "python", "require", "debug", "dofile", "getfenv", "newproxy"} < set(names)
    for script in ("return type({})", "return loadstring('return type({})')()"):
        assert [name for name in names if run(script.format(name)).startswith(b"$")] == GLOBALS.split()


def test_the_only_function_of_os_is_the_clock():
    assert run("return {next(os), next(os, 'clock')}") == b"*1\r\n$5\r\nclock\r\n"


def test_bytecode_is_refused():
    bytecode = sandbox.State().execute(b"return string.dump(function() return 1 end)")
    assert b"bytecode is not allowed" in run(bytecode)
    assert b"bytecode is not allowed" in run("return select(2, loadstring(ARGV[1]))", bytecode)


@pytest.mark.parametrize(
    "call",
    [
        "redis.call, 'PING'",
        "redis.call, next",
        "redis.pcall, coroutine.create(function() end)",
        "redis.call, cjson.null",
        "redis.sha1hex, {}",
        "redis.setresp, {}",
        "cjson.decode, '[{}, 1e999, \"\\\\ud800\"]'",
        "cjson.decode, '{\"a\": [[]]}'",
        "cjson.encode, {[{}] = 1}",
        "getmetatable, ''",
        "getmetatable, cjson.null",
        "getmetatable, _G",
        "function() local function dive() pcall(dive); return redis.call('PING') end; return dive() end",
    ],
)
def test_no_result_or_error_is_a_python_object(call):
    script = f"""
        local function has_userdata(value)
          for key, item in pairs(type(value) == 'table' and value or {{}}) do
            if has_userdata(key) or has_userdata(item) then return true end
          end
          return type(value) == 'userdata'
        end
        return has_userdata({{pcall({call})}}) and 1 or 0"""
    assert run(script) == b":0\r\n"


def test_a_python_exception_stops_the_script_instead_of_reaching_it(monkeypatch):
    calls = []

    def crash(_self, arguments):
        calls.append(arguments)
        raise KeyError("planted")

    monkeypatch.setattr(Calls, "run", crash)
    with pytest.raises(KeyError, match="planted"):
        run("local _, error = pcall(redis.call, 'PING'); redis.call('ECHO', type(error))")
    assert calls == [[b"PING"]]


@pytest.mark.parametrize(
    ("leave", "find"),
    [
        ("rawset(_G, 'left', 1)", "rawget(_G, 'left')"),
        ("rawset(redis, 'left', 1)", "redis.left"),
        ("string.left = 1", "('').left"),
        ("getmetatable('').left = 1", "getmetatable('').left"),
        ("cjson.encode_invalid_numbers(true)", "cjson.encode_invalid_numbers()"),
        ("redis.setresp(3)", "redis.pcall('PING') and false"),
    ],
)
def test_a_script_leaves_nothing_for_the_next_one(leave, find):
    assert run(f"{leave}; return {find}") != run(f"return {find}") == b"$-1\r\n"


def test_a_script_cannot_choose_the_random_numbers_of_the_next_one():
    first = run("return math.random(1e9)")
    run("math.randomseed(7)")
    assert run("return math.random(1e9)") == first


@pytest.mark.parametrize("script", ["x = 1", "redis.call = nil", "setmetatable(_G, nil)", "getmetatable(_G).x = 1"])
def test_globals_are_read_only(script):
    assert b"Attempt to modify a readonly table" in run(script)


@pytest.mark.parametrize(
    "script",
    [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "while true do pcall(redis.call, 'PING') end",
        "while true do coroutine.resume(coroutine.create(function() while true do redis.call('PING') end end)) end",
    ],
)
def test_an_endless_loop_is_stopped_without_killing_the_worker(monkeypatch, script):
    monkeypatch.setattr(sandbox, "CPU_LIMIT_MS", 10)
    with pytest.raises(LimitExceeded, match="CPU time"):
        run(script)


@pytest.mark.parametrize(
    "script",
    [
        "return string.rep('x', 2^30)",
        "local t = {}; for i = 1, 1e9 do t[i] = {} end",
        "local t = {}; for i = 1, 1e9 do t[i] = redis.call('TIME') end",
    ],
)
def test_memory_is_limited(monkeypatch, script):
    monkeypatch.setattr(sandbox, "MEMORY_LIMIT_BYTES", 1 << 19)
    with pytest.raises(LimitExceeded, match="memory"):
        run(script)


def test_a_reply_that_repeats_its_parts_is_limited():
    assert run("local t = {}; t[1] = t; return t").endswith(b"*1\r\n-ERR reached lua stack limit\r\n")
    with pytest.raises(LimitExceeded, match="its reply"):
        run("local t = string.rep('x', 1e5); for i = 1, 50 do t = {t, t} end return t")


def test_the_lua_state_is_freed_without_the_cycle_collector():
    def count():
        return sum(type(each).__name__ == "LuaRuntime" for each in gc.get_objects())

    gc.collect()
    gc.disable()
    try:
        before = count()
        run("return {redis.call('TIME'), cjson.decode('[[1]]'), cjson.encode({{}}), pcall(cjson.decode, '{')}")
        assert count() == before
    finally:
        gc.enable()


def test_the_worker_process_cannot_open_files_or_sockets():
    program = """
import errno, socket, sys
from kvbus.gateway.redis.scripts.worker import restrict_process
restrict_process()
for attempt in (lambda: open(sys.executable, "rb"), socket.socket, lambda: bytearray(1 << 30)):
    try:
        attempt()
    except (OSError, MemoryError) as error:
        print(errno.errorcode.get(getattr(error, "errno", 0), "memory"))
"""
    output = output_of(sys.executable, "-c", program)
    assert output.split() == ["EMFILE", "EMFILE", "memory"]
