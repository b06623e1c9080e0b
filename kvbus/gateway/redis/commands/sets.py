"""The commands on sets, which need a typed keyspace."""

from __future__ import annotations

from collections.abc import Sequence
from collections.abc import Set as AbstractSet

from kvbus.core.typed.writes import ITEM_OVERHEAD_BYTES
from kvbus.errors import TooLarge
from kvbus.gateway.redis.commands.arguments import integer, scan_options
from kvbus.gateway.redis.commands.packed import ITEM_MEMORY_BYTES, PackedSet
from kvbus.gateway.redis.replies import RedisError, Reply, syntax_error
from kvbus.gateway.redis.view import View

_BAD_COUNT = "value is out of range, must be positive"
_MAX_REPEATED_MEMBERS = 100_000
_MAX_UNPACKED_BYTES = 80 << 20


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
    members = view.indexed_members(key)
    popped = view.random.sample(members, min(count, len(members)))
    if popped:
        view.edit(key, dict.fromkeys(popped), is_hash=False)
    return frozenset(popped) if words else next(iter(popped), None)


def srandmember(view: View, arguments: list[bytes]) -> Reply:
    """Return random members. With a negative count, a member may appear several times."""
    _, key, *words = arguments
    if len(words) > 1:
        raise syntax_error()
    if (count := integer(words[0]) if words else 1) < -_MAX_REPEATED_MEMBERS:
        message = f"value is out of range; ask for at most {_MAX_REPEATED_MEMBERS} members with repetitions"
        raise RedisError(message, kind="member_count")
    if not (members := view.indexed_members(key)):
        return [] if words else None
    if count < 0:
        return view.random.choices(members, k=-count)
    return view.random.sample(members, min(count, len(members))) if words else view.random.choice(members)


def smove(view: View, arguments: list[bytes]) -> Reply:
    _, source, target, member = arguments
    # Redis checks the type of the target only if the source exists.
    if members := view.members(source):
        view.members(target)
    if member not in members:
        return 0
    if source != target:
        # Only the addition can fail, so it comes first.
        view.edit(target, {member: b""}, is_hash=False)
        view.edit(source, {member: None}, is_hash=False)
    return 1


def combine(view: View, arguments: list[bytes]) -> frozenset[bytes]:
    """Serve ``SUNION``, ``SINTER`` and ``SDIFF``."""
    first, others = view.members(arguments[1]), [view.members(key) for key in dict.fromkeys(arguments[2:])]
    command, is_packed = arguments[0].upper(), PackedSet in map(type, (first, *others))
    if command == b"SUNION":
        return _unpacked_union(view, [first, *others]) if is_packed else frozenset(first).union(*others)
    members = frozenset(first).intersection(*others) if command == b"SINTER" else frozenset(first).difference(*others)
    return _unpacked_union(view, [members]) if is_packed else members


def _unpacked_union(view: View, sets: Sequence[AbstractSet[bytes]]) -> frozenset[bytes]:
    """Return a union whose members the read has not counted in full, or raise ``TooLarge`` for the whole job."""
    union: set[bytes] = set()
    for members in sets:
        added = set(members) - union
        view.unpacked_bytes += sum(map(len, added)) + ITEM_MEMORY_BYTES * len(added)
        if view.unpacked_bytes > _MAX_UNPACKED_BYTES:
            raise TooLarge("the result has too many members, and nothing was written; read fewer keys")
        union |= added
    return frozenset(union)


def combine_and_store(view: View, arguments: list[bytes]) -> Reply:
    """Serve ``SUNIONSTORE``, ``SINTERSTORE`` and ``SDIFFSTORE``."""
    command, target, *sources = arguments
    members = combine(view, [command.upper().removesuffix(b"STORE"), *sources])
    view.keyspace.check_collection_size(sum(map(len, members)) + ITEM_OVERHEAD_BYTES * len(members))
    view.replace(target, members or None, None)
    return len(members)


def smembers(view: View, arguments: list[bytes]) -> Reply:
    return frozenset(view.members(arguments[1]))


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
