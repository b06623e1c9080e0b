"""The commands that apply to keys of any type, including those for TTLs."""

from collections.abc import Mapping

from kvbus.core.typed.writes import ITEM_OVERHEAD_BYTES
from kvbus.gateway.redis.commands.arguments import MIN_INTEGER, ttl_ms
from kvbus.gateway.redis.replies import OK, RedisError, Reply, shown, status, unknown_subcommand
from kvbus.gateway.redis.view import View, type_name

_UNITS = {b"EXPIRE": b"EX", b"PEXPIRE": b"PX", b"EXPIREAT": b"EXAT", b"PEXPIREAT": b"PXAT"}
_NO_KEY, _NO_TTL = -2, -1


def delete(view: View, arguments: list[bytes]) -> Reply:
    deleted = 0
    for key in arguments[1:]:
        exists = view.value(key) is not None
        deleted += exists
        # In an AP keyspace, a replica that the read did not reach may still have the key.
        if exists or not view.keyspace.is_cp:
            view.put(key, None)
    return deleted


def exists(view: View, arguments: list[bytes]) -> Reply:
    return sum(view.value(key) is not None for key in arguments[1:])


def type_(view: View, arguments: list[bytes]) -> Reply:
    return status(type_name(view.value(arguments[1])))


def memory(view: View, arguments: list[bytes]) -> Reply:
    """Serve ``MEMORY USAGE`` with the size of the key and its contents, without replicas or compression."""
    options = [*map(bytes.upper, arguments[3:])]
    if arguments[1].upper() != b"USAGE" or len(arguments) not in (3, 5) or options[:1] not in ([], [b"SAMPLES"]):
        raise unknown_subcommand(arguments, "MEMORY USAGE key [SAMPLES count]")
    key = arguments[2]
    if (value := view.value(key)) is None:
        return None
    if isinstance(value, bytes):
        return len(key) + len(value)
    items = [*value, *value.values()] if isinstance(value, Mapping) else value
    return len(key) + sum(map(len, items)) + ITEM_OVERHEAD_BYTES * len(value)


def rename(view: View, arguments: list[bytes]) -> Reply:
    """Serve ``RENAME`` and ``RENAMENX``."""
    command, source, target = arguments
    keeps_target = command.upper() == b"RENAMENX"
    if (value := view.value(source)) is None:
        raise RedisError("no such key")
    if keeps_target and view.value(target) is not None:
        return 0
    if source != target:
        view.replace(target, value, view.ttl_ms(source))
        view.put(source, None)
    return 1 if keeps_target else OK


def expire(view: View, arguments: list[bytes]) -> Reply:
    """Serve ``EXPIRE``, ``PEXPIRE``, ``EXPIREAT`` and ``PEXPIREAT``."""
    command, key, time, *words = arguments
    flags = _expire_flags(words)
    if flags:
        view.keyspace.require_cp(b" ".join([command.upper(), *sorted(flags)]).decode())
    new = ttl_ms(command, _UNITS[command.upper()], time, view.now_ms, lowest=MIN_INTEGER)
    old = view.ttl_ms(key) if flags else None
    holds = {
        b"NX": old is None,
        b"XX": old is not None,
        b"GT": old is not None and new > old,
        b"LT": old is None or new < old,
    }
    if view.value(key) is None or not all(holds[flag] for flag in flags):
        return 0
    view.expire(key, new)
    return 1


def _expire_flags(words: list[bytes]) -> set[bytes]:
    for word in words:
        if word.upper() not in (b"NX", b"XX", b"GT", b"LT"):
            raise RedisError(f"Unsupported option {shown(word)}")
    flags = set(map(bytes.upper, words))
    if b"NX" in flags and len(flags) > 1:
        raise RedisError("NX and XX, GT or LT options at the same time are not compatible")
    if {b"GT", b"LT"} <= flags:
        raise RedisError("GT and LT options at the same time are not compatible")
    return flags


def persist(view: View, arguments: list[bytes]) -> Reply:
    key = arguments[1]
    if view.ttl_ms(key) is None:
        return 0
    view.replace(key, view.value(key), None)
    return 1


def ttl(view: View, arguments: list[bytes]) -> Reply:
    """Serve ``TTL``, ``PTTL`` and ``EXPIRETIME``."""
    command, key = arguments[0].upper(), arguments[1]
    if (left_ms := view.ttl_ms(key)) is None:
        return _NO_KEY if view.value(key) is None else _NO_TTL
    if command == b"PTTL":
        return left_ms
    return (left_ms + (view.now_ms if command == b"EXPIRETIME" else 0) + 500) // 1000
