"""The commands on sets, which need a typed keyspace."""

from __future__ import annotations

from random import sample

from kvbus.gateway.redis.commands.arguments import integer, scan_options
from kvbus.gateway.redis.replies import RedisError, Reply, syntax_error
from kvbus.gateway.redis.view import View

_BAD_COUNT = "value is out of range, must be positive"


def sadd(view: View, arguments: list[bytes]) -> Reply:
    return view.edit(arguments[1], dict.fromkeys(arguments[2:], b""), is_hash=False)


def srem(view: View, arguments: list[bytes]) -> Reply:
    return -view.edit(arguments[1], dict.fromkeys(arguments[2:]), is_hash=False)


def spop(view: View, arguments: list[bytes]) -> Reply:
    _, key, *words = arguments
    if len(words) > 1:
        raise syntax_error()
    if (count := integer(words[0], _BAD_COUNT) if words else 1) < 0:
        raise RedisError(_BAD_COUNT)
    members = view.members(key)
    popped = sample(sorted(members), min(count, len(members)))
    if popped:
        view.edit(key, dict.fromkeys(popped), is_hash=False)
    return frozenset(popped) if words else next(iter(popped), None)


def smembers(view: View, arguments: list[bytes]) -> Reply:
    return view.members(arguments[1])


def sismember(view: View, arguments: list[bytes]) -> Reply:
    return int(arguments[2] in view.members(arguments[1]))


def smismember(view: View, arguments: list[bytes]) -> Reply:
    members = view.members(arguments[1])
    return [int(member in members) for member in arguments[2:]]


def scard(view: View, arguments: list[bytes]) -> Reply:
    return len(view.members(arguments[1]))


def sscan(view: View, arguments: list[bytes]) -> Reply:
    """Return all matching members at once, as Redis does for a small set."""
    pattern = scan_options(arguments[2:]).pattern
    return [b"0", sorted(filter(pattern.matches, view.members(arguments[1])))]
