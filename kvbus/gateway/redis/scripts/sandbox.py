"""Runs one script in a Lua state of its own, so that it cannot leave anything behind for another script.

``sandbox.lua`` builds the script's globals. It reaches Python only through one function, which no script can refer to.
"""

from hashlib import sha1
from importlib.resources import files
from time import process_time
from typing import Any

from kvbus.gateway.redis.replies import RedisError, Reply, encode
from kvbus.gateway.redis.scripts.calls import Calls
from kvbus.gateway.redis.scripts.cjson import JsonError, decode_json, encode_json
from kvbus.gateway.redis.scripts.conversion import ReplyEncoder, contents, error_line, to_argument, to_lua
from kvbus.gateway.redis.scripts.lua import State
from kvbus.gateway.redis.scripts.messages import (
    CPU_LIMIT_MS,
    MEMORY_EXCEEDED,
    MEMORY_LIMIT_BYTES,
    TIME_EXCEEDED,
    LimitExceeded,
    Request,
    Result,
)

_PRELUDE: bytes = State().execute(
    b"return string.dump(assert(loadstring(..., '=sandbox')))",
    files("kvbus.gateway.redis.scripts").joinpath("sandbox.lua").read_bytes(),
)
_VOID_RUN_SECONDS = 0.05
"""A run stops this much CPU time after its first undeclared key, because it may be waiting for that key's value."""


def run_script(request: Request) -> Result:
    """Run a script, or raise ``LimitExceeded`` or ``MemoryError``."""
    sandbox = _Sandbox(request)
    try:
        return sandbox.run()
    finally:
        # The state refers to the sandbox, so its heap would otherwise wait for Python's cycle collector.
        vars(sandbox).clear()


class _Sandbox:
    def __init__(self, request: Request) -> None:
        self._request = request
        self._calls = Calls(request)
        self._state = State()
        self._answer = self._state.table({})
        self._started = process_time()
        self._valid_seconds = 0.0
        self._is_resp3 = False
        self._memory_limit_bytes = 0
        self._failure: Exception | None = None

    def run(self) -> Result:
        request, state = self._request, self._state
        keys = None if request.keys is None else state.table(request.keys)
        arguments = state.table(request.arguments)
        outcome, value, line = state.execute(
            _PRELUDE, self._serve, self._answer, request.source, keys, arguments, request.seed
        )
        if self._failure is not None:
            raise self._failure
        if self._calls.undeclared:
            return Result(b"", {}, self._calls.undeclared, has_failed=outcome != b"returned" and not self._must_stop())
        if outcome != b"returned" and value == b"not enough memory":
            raise LimitExceeded(MEMORY_EXCEEDED)
        return self._calls.result(self._reply(outcome, value, line))._replace(is_invalid=outcome == b"invalid")

    def _reply(self, outcome: bytes, value: Any, line: int) -> bytes:
        request = self._request
        if outcome == b"compiled":
            return encode(request.sha, request.is_resp3)
        if outcome == b"returned":
            return ReplyEncoder(is_resp3=request.is_resp3, has_booleans=self._is_resp3).encode(value)
        if outcome == b"invalid":
            return error_line(b"ERR Error compiling script (new function): " + value)
        if type(message := contents(value).get(b"err")) is not bytes:
            message = b"ERR " + (to_argument(value) if type(value) in (bytes, int, float) else b"unknown error")
        # A tail call, such as "return redis.call(...)", leaves no line number.
        place = b"@user_script:%d" % line if line else b"@user_script"
        return error_line(b"%b script: %b, on %b." % (message, request.sha, place))

    def _serve(self, function: bytes, *arguments: Any) -> None:
        """Serve a call from ``sandbox.lua``.

        No exception may leave this method, because lupa would hand it to Lua as a Python object. The memory limit is
        lifted, and the answer is not a return value, because a Lua memory error would jump across Python's frames.
        """
        self._state.limit_memory(0)
        verdict, value = b"stop", None
        try:
            verdict, value = b"return", self._call(function, arguments)
            if self._must_stop():
                verdict = b"stop"
        except JsonError as error:
            verdict, value = b"raise", str(error).encode()
        except Exception as error:
            verdict, self._failure = b"stop", error
        self._answer[1], self._answer[2] = verdict, value
        self._state.limit_memory(self._memory_limit_bytes)

    def _call(self, function: bytes, arguments: tuple[Any, ...]) -> object:
        match function:
            case b"command":
                return to_lua(self._state, self._command(*arguments), self._is_resp3)
            case b"start" | b"finish":
                # lupa aborts the process if one of its own allocations fails, so only the script has a limit.
                self._memory_limit_bytes = MEMORY_LIMIT_BYTES if function == b"start" else 0
            case b"refuse_library":
                message = f"the kvbus gateway has no Lua library {arguments[0].decode()}; rewrite the script without it"
                self._calls.record_refusal("script_library", message)
                return message.encode()
            case b"setresp":
                self._is_resp3 = arguments[0] == 3
            case b"sha1hex":
                return sha1(arguments[0], usedforsecurity=False).hexdigest().encode()
            case b"encode":
                return encode_json(*arguments)
            case b"decode":
                return decode_json(self._state, *arguments)
            case _:
                assert function == b"check"
        return None

    def _command(self, table: object, count: int) -> Reply:
        arguments = contents(table)
        try:
            return self._calls.run([to_argument(arguments.get(index + 1)) for index in range(count)])
        except RedisError as error:
            return error.as_reply()

    def _must_stop(self) -> bool:
        seconds = process_time() - self._started
        if self._calls.undeclared:
            limit = min(self._valid_seconds + _VOID_RUN_SECONDS, CPU_LIMIT_MS / 1000)
            return seconds > limit or self._calls.is_search_over
        self._valid_seconds = seconds
        if seconds > CPU_LIMIT_MS / 1000:
            raise LimitExceeded(TIME_EXCEEDED)
        return False
