"""The commands on sets, which need a typed keyspace."""

from collections import deque
from collections.abc import Iterator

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


def combine(view: View, arguments: list[bytes]) -> Reply:
    """Serve ``SUNION``, ``SINTER`` and ``SDIFF``, and their forms with ``STORE``."""
    return deque(combine_in_steps(view, arguments), maxlen=1)[0]


def combine_in_steps(view: View, arguments: list[bytes]) -> Iterator[Reply]:
    """Yield None after each set, so that the caller can serve other connections, and finally yield the reply."""
    name = arguments[0].upper()
    command, is_stored = name.removesuffix(b"STORE"), name.endswith(b"STORE")
    first, *others = arguments[1 + is_stored :]
    sets = [view.members(key) for key in (first, *dict.fromkeys(others))]
    is_packed = PackedSet in map(type, sets)
    members: set[bytes] = set()
    for index, each in enumerate(sets):
        if command == b"SUNION" and is_packed:
            members |= _count_unpacked(view, set(each) - members)
        elif command == b"SUNION" or not index:
            members.update(each)
        elif command == b"SINTER":
            members.intersection_update(each)
        else:
            members.difference_update(each)
        yield None
    result = frozenset(_count_unpacked(view, members) if is_packed and command != b"SUNION" else members)
    if is_stored:
        view.keyspace.check_collection_size(sum(map(len, result)) + ITEM_OVERHEAD_BYTES * len(result))
        if result or view.entries[arguments[1]].value is not None:
            view.replace(arguments[1], result or None, None)
        else:
            # A write would abort the key's watchers. The read makes the commit check that the key is still missing.
            view.value(arguments[1])
    yield len(result) if is_stored else result


def _count_unpacked(view: View, members: set[bytes]) -> set[bytes]:
    """Count members that the read has not counted in full and return them, or raise ``TooLarge`` for the whole job."""
    view.unpacked_bytes += sum(map(len, members)) + ITEM_MEMORY_BYTES * len(members)
    if view.unpacked_bytes > _MAX_UNPACKED_BYTES:
        raise TooLarge("the result has too many members, and nothing was written; read fewer keys")
    return members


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
