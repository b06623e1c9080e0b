"""Redis's rules for converting between Lua values and commands or replies.

Source: Valkey 8.0.1, ``src/script_lua.c``.
"""

from collections.abc import Mapping
from typing import cast

from kvbus.gateway.redis.replies import Encoded, RedisError, Reply, encode
from kvbus.gateway.redis.scripts.lua import State, Table, lua_type
from kvbus.gateway.redis.scripts.messages import FRAME_EXCEEDED, MAX_FRAME_BYTES, LimitExceeded

_MAX_DEPTH = 100
_INTEGER_RANGE = 1 << 63
_LINE_BREAKS = bytes.maketrans(b"\r\n", b"  ")


def to_argument(value: object) -> bytes:
    """Convert an argument of ``redis.call``."""
    if type(value) is bytes:
        return value
    if type(value) is int or type(value) is float:
        return _number(value)
    raise RedisError("Command arguments must be strings or integers")


def to_lua(state: State, reply: Reply, is_resp3: bool) -> object:
    """Convert the reply of a command. ``is_resp3`` is the script's choice with ``redis.setresp``."""
    if isinstance(reply, bytes | int):
        return reply
    if reply is None:
        return None if is_resp3 else False
    if isinstance(reply, RedisError):
        return state.table({b"err": f"{reply.code} {reply.message}".encode(errors="replace")})
    if isinstance(reply, Encoded):
        # The commands on keys encode only simple strings themselves.
        return state.table({b"ok": reply.resp2[1:-2]})
    if isinstance(reply, Mapping):
        pairs = {name: to_lua(state, value, is_resp3) for name, value in reply.items()}
        if is_resp3:
            return state.table({b"map": state.table(pairs)})
        return state.table([part for pair in pairs.items() for part in pair])
    if isinstance(reply, frozenset):
        members = sorted(reply)
        return state.table({b"set": state.table(dict.fromkeys(members, True))} if is_resp3 else members)
    return state.table([to_lua(state, item, is_resp3) for item in reply])


def contents(value: object) -> dict[object, object]:
    """Return the items of a table whose keys are strings or numbers. Any other value has none."""
    if lua_type(value) != "table":
        return {}
    return {key: item for key, item in cast("Table", value).items() if type(key) in (bytes, int)}


def error_line(text: bytes) -> bytes:
    return b"-%b\r\n" % text.translate(_LINE_BREAKS)


class ReplyEncoder:
    """Encodes the value that a script returns.

    Args:
        is_resp3: Whether the client uses RESP3.
        has_booleans: Whether the script has chosen RESP3, in which ``false`` is not a null.
    """

    def __init__(self, *, is_resp3: bool, has_booleans: bool) -> None:
        self._is_resp3 = is_resp3
        self._has_booleans = has_booleans
        self._output = bytearray()

    def encode(self, value: object) -> bytes:
        self._append(value, 0)
        return bytes(self._output)

    def _append(self, value: object, depth: int) -> None:
        if depth > _MAX_DEPTH:
            self._output += error_line(b"ERR reached lua stack limit")
        elif lua_type(value) != "table":
            self._output += self._scalar(value)
        elif (special := self._special(items := contents(value))) is not None:
            self._output += special
        else:
            header, elements = self._aggregate(items)
            self._output += header
            for element in elements:
                self._append(element, depth + 1)
        if len(self._output) > MAX_FRAME_BYTES:
            raise LimitExceeded(FRAME_EXCEEDED)

    def _scalar(self, value: object) -> bytes:
        if type(value) is bool:
            if self._has_booleans and self._is_resp3:
                return b"#t\r\n" if value else b"#f\r\n"
            value = int(value) if value or self._has_booleans else None
        if type(value) is int or type(value) is float:
            # Redis casts the number in C, which yields the lowest integer for NaN and for a number out of range.
            return b":%d\r\n" % (value if -_INTEGER_RANGE <= value < _INTEGER_RANGE else -_INTEGER_RANGE)
        return encode(value if type(value) is bytes else None, self._is_resp3)

    def _special(self, items: Mapping[object, object]) -> bytes | None:
        """Encode a table that stands for a reply without elements, such as ``{ok = "OK"}``."""
        if type(text := items.get(b"err")) is bytes:
            return error_line(text)
        if type(text := items.get(b"ok")) is bytes:
            return b"+%b\r\n" % text.translate(_LINE_BREAKS)
        if type(number := items.get(b"double")) is int or type(number) is float:
            return self._line_or_string(b",", _number(number))
        if type(text := items.get(b"big_number")) is bytes:
            return self._line_or_string(b"(", text.translate(_LINE_BREAKS))
        verbatim = contents(items.get(b"verbatim_string"))
        if type(kind := verbatim.get(b"format")) is bytes and type(text := verbatim.get(b"string")) is bytes:
            if self._is_resp3:
                return b"=%d\r\n%b:%b\r\n" % (len(text) + 4, kind[:3].ljust(3), text)
            return encode(text, is_resp3=False)
        return None

    def _line_or_string(self, marker: bytes, text: bytes) -> bytes:
        return b"%b%b\r\n" % (marker, text) if self._is_resp3 else encode(text, is_resp3=False)

    def _aggregate(self, items: Mapping[object, object]) -> tuple[bytes, list[object]]:
        """Return the header and the elements of a map, a set or an array. An array ends before its first ``nil``."""
        elements: list[object]
        if lua_type(table := items.get(b"map")) == "table":
            elements = [part for pair in cast("Table", table).items() for part in pair]
            return b"%%%d\r\n" % (len(elements) // 2) if self._is_resp3 else b"*%d\r\n" % len(elements), elements
        if lua_type(table := items.get(b"set")) == "table":
            elements = [member for member, _ in cast("Table", table).items()]
            return b"%b%d\r\n" % (b"~" if self._is_resp3 else b"*", len(elements)), elements
        elements = []
        while (element := items.get(len(elements) + 1)) is not None:
            elements.append(element)
        return b"*%d\r\n" % len(elements), elements


def _number(number: float) -> bytes:
    """Return the shortest text that has the exact value. Lua's ``tostring`` keeps only 14 digits."""
    return b"%d" % number if abs(number) < _INTEGER_RANGE and number == int(number) else repr(float(number)).encode()
