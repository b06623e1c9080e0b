"""The commands on hashes, which are the maps of a typed keyspace."""

from kvbus.gateway.redis.commands.arguments import decimal, decimal_sum, integer, integer_sum, scan_options
from kvbus.gateway.redis.replies import OK, RedisError, Reply, arity_error
from kvbus.gateway.redis.view import View


def hset(view: View, arguments: list[bytes]) -> Reply:
    """Serve ``HSET`` and ``HMSET``."""
    command, key, *pairs = arguments
    if len(pairs) % 2:
        raise arity_error(command.lower().decode())
    added = view.edit(key, dict(zip(pairs[::2], pairs[1::2], strict=True)), is_hash=True)
    return OK if command.upper() == b"HMSET" else added


def hsetnx(view: View, arguments: list[bytes]) -> Reply:
    _, key, name, value = arguments
    return 0 if name in view.fields(key) else view.edit(key, {name: value}, is_hash=True)


def hdel(view: View, arguments: list[bytes]) -> Reply:
    return -view.edit(arguments[1], dict.fromkeys(arguments[2:]), is_hash=True)


def hincrby(view: View, arguments: list[bytes]) -> Reply:
    _, key, name, text = arguments
    by = integer(text)
    total = integer_sum(integer(view.fields(key).get(name, b"0"), "hash value is not an integer"), by)
    view.edit(key, {name: b"%d" % total}, is_hash=True)
    return total


def hincrbyfloat(view: View, arguments: list[bytes]) -> Reply:
    _, key, name, text = arguments
    if not (by := decimal(text)).is_finite():
        raise RedisError("value is NaN or Infinity")
    total = decimal_sum(decimal(view.fields(key).get(name, b"0"), "hash value is not a float"), by)
    view.edit(key, {name: total}, is_hash=True)
    return total


def hget(view: View, arguments: list[bytes]) -> Reply:
    return view.fields(arguments[1]).get(arguments[2])


def hmget(view: View, arguments: list[bytes]) -> Reply:
    return list(map(view.fields(arguments[1]).get, arguments[2:]))


def hgetall(view: View, arguments: list[bytes]) -> Reply:
    return dict(view.fields(arguments[1]))


def hkeys(view: View, arguments: list[bytes]) -> Reply:
    return list(view.fields(arguments[1]))


def hvals(view: View, arguments: list[bytes]) -> Reply:
    return list(view.fields(arguments[1]).values())


def hlen(view: View, arguments: list[bytes]) -> Reply:
    return len(view.fields(arguments[1]))


def hexists(view: View, arguments: list[bytes]) -> Reply:
    return int(arguments[2] in view.fields(arguments[1]))


def hstrlen(view: View, arguments: list[bytes]) -> Reply:
    return len(view.fields(arguments[1]).get(arguments[2], b""))


def hscan(view: View, arguments: list[bytes]) -> Reply:
    """Return all matching fields at once, as Redis does for a small hash."""
    pattern = scan_options(arguments[2:]).pattern
    return [b"0", [text for item in view.fields(arguments[1]).items() if pattern.matches(item[0]) for text in item]]
