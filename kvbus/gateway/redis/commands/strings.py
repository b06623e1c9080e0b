"""The commands on strings and counters."""

from typing import NamedTuple

from kvbus.gateway.redis.commands.arguments import (
    MIN_INTEGER,
    TIME_UNITS,
    decimal,
    decimal_sum,
    integer,
    integer_sum,
    ttl_ms,
)
from kvbus.gateway.redis.replies import OK, RedisError, Reply, arity_error, syntax_error
from kvbus.gateway.redis.view import View

_SET_FLAGS = frozenset({b"NX", b"XX", b"GET", b"KEEPTTL"})
_GETEX_FLAGS = frozenset({b"PERSIST"})
_BIT_OFFSETS = 1 << 32
_BAD_BIT_OFFSET = "bit offset is not an integer or out of range"


class WriteOptions(NamedTuple):
    """The options of ``SET`` or ``GETEX``. ``time`` is a unit, such as ``EX``, and its argument."""

    flags: frozenset[bytes]
    time: tuple[bytes, bytes] | None


def _write_options(words: list[bytes], allowed: frozenset[bytes]) -> WriteOptions:
    flags: set[bytes] = set()
    times: dict[bytes, bytes] = {}
    remaining = iter(words)
    for word in map(bytes.upper, remaining):
        if word in allowed:
            flags.add(word)
        elif word in TIME_UNITS and (time := next(remaining, None)) is not None:
            times[word] = time
        else:
            raise syntax_error()
    if len(times) + (b"KEEPTTL" in flags) + (b"PERSIST" in flags) > 1 or {b"NX", b"XX"} <= flags:
        raise syntax_error()
    return WriteOptions(frozenset(flags), times.popitem() if times else None)


def get(view: View, arguments: list[bytes]) -> Reply:
    return view.string(arguments[1])


def mget(view: View, arguments: list[bytes]) -> Reply:
    return [value if isinstance(value, bytes) else None for value in map(view.value, arguments[1:])]


def set_(view: View, arguments: list[bytes]) -> Reply:
    command, key, value, *words = arguments
    flags, time = _write_options(words, _SET_FLAGS)
    ttl = None if time is None else ttl_ms(command, *time, view.now_ms)
    if flags:
        view.keyspace.require_cp(f"SET {b' '.join(sorted(flags)).decode()}")
    old = view.string(key) if b"GET" in flags else None
    if (b"NX" in flags and view.value(key) is not None) or (b"XX" in flags and view.value(key) is None):
        return old
    if b"KEEPTTL" in flags:
        view.rewrite(key, value)
    else:
        view.put(key, value, ttl)
    return old if b"GET" in flags else OK


def setex(view: View, arguments: list[bytes]) -> Reply:
    command, key, time, value = arguments
    view.put(key, value, ttl_ms(command, b"EX" if command.upper() == b"SETEX" else b"PX", time, view.now_ms))
    return OK


def mset(view: View, arguments: list[bytes]) -> Reply:
    for key, value in _checked_pairs(view, arguments).items():
        view.put(key, value)
    return OK


def msetnx(view: View, arguments: list[bytes]) -> Reply:
    if any(view.value(key) is not None for key in _checked_pairs(view, arguments)):
        return 0
    mset(view, arguments)
    return 1


def _checked_pairs(view: View, arguments: list[bytes]) -> dict[bytes, bytes]:
    if len(arguments) % 2 == 0:
        raise arity_error(arguments[0].lower().decode())
    view.keyspace.check_size(max(map(len, arguments[2::2])))
    return dict(zip(arguments[1::2], arguments[2::2], strict=True))


def getset(view: View, arguments: list[bytes]) -> Reply:
    old = view.string(arguments[1])
    view.put(arguments[1], arguments[2])
    return old


def getdel(view: View, arguments: list[bytes]) -> Reply:
    old = view.string(arguments[1])
    if old is not None:
        view.put(arguments[1], None)
    return old


def getex(view: View, arguments: list[bytes]) -> Reply:
    command, key, *words = arguments
    flags, time = _write_options(words, _GETEX_FLAGS)
    if flags:
        view.keyspace.require_cp("GETEX PERSIST")
    value = view.string(key)
    if value is not None and time is not None:
        view.expire(key, ttl_ms(command, *time, view.now_ms))
    elif flags and view.ttl_ms(key) is not None:
        view.put(key, value)
    return value


def strlen(view: View, arguments: list[bytes]) -> Reply:
    return len(view.string(arguments[1]) or b"")


def append(view: View, arguments: list[bytes]) -> Reply:
    value = (view.string(arguments[1]) or b"") + arguments[2]
    view.rewrite(arguments[1], value)
    return len(value)


def getrange(view: View, arguments: list[bytes]) -> Reply:
    first, last = integer(arguments[2]), integer(arguments[3])
    value = view.string(arguments[1]) or b""
    if last < first < 0:
        return b""
    first, last = (max(0, index + len(value)) if index < 0 else index for index in (first, last))
    return value[first : last + 1]


def setrange(view: View, arguments: list[bytes]) -> Reply:
    _, key, text, patch = arguments
    if (offset := integer(text)) < 0:
        raise RedisError("offset is out of range")
    value = view.string(key) or b""
    if patch:
        view.keyspace.check_size(offset + len(patch))
        value = value[:offset].ljust(offset, b"\0") + patch + value[offset + len(patch) :]
        view.rewrite(key, value)
    return len(value)


def getbit(view: View, arguments: list[bytes]) -> Reply:
    index, mask = _bit_position(arguments[2])
    value = view.string(arguments[1]) or b""
    return int(index < len(value) and value[index] & mask != 0)


def setbit(view: View, arguments: list[bytes]) -> Reply:
    _, key, offset, bit = arguments
    index, mask = _bit_position(offset)
    if bit not in (b"0", b"1"):
        raise RedisError("bit is not an integer or out of range")
    view.keyspace.check_size(index + 1)
    value = bytearray((view.string(key) or b"").ljust(index + 1, b"\0"))
    old = value[index] & mask
    value[index] = value[index] | mask if bit == b"1" else value[index] & ~mask
    view.rewrite(key, bytes(value))
    return int(old != 0)


def _bit_position(text: bytes) -> tuple[int, int]:
    offset = integer(text, _BAD_BIT_OFFSET)
    if not 0 <= offset < _BIT_OFFSETS:
        raise RedisError(_BAD_BIT_OFFSET)
    return offset >> 3, 0x80 >> (offset & 7)


def incr(view: View, arguments: list[bytes]) -> Reply:
    """Serve ``INCR``, ``INCRBY``, ``DECR`` and ``DECRBY``."""
    command, key = arguments[0].upper(), arguments[1]
    if not view.keyspace.is_typed:
        view.keyspace.require_cp(command.decode())
    by = integer(arguments[2]) if len(arguments) > 2 else 1
    if command.startswith(b"DECR"):
        if by == MIN_INTEGER:
            raise RedisError("decrement would overflow")
        by = -by
    value = view.string(key)
    total = integer_sum(0 if value is None else integer(value), by)
    view.increment(key, by, total)
    return total


def incrbyfloat(view: View, arguments: list[bytes]) -> Reply:
    value = view.string(arguments[1])
    total = decimal_sum(decimal(b"0" if value is None else value), decimal(arguments[2]))
    view.rewrite(arguments[1], total)
    return total
