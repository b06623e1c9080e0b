"""``EVAL``, its variants and ``SCRIPT``."""

from collections.abc import Mapping
from importlib.util import find_spec
from typing import NoReturn

from kvbus.gateway.redis.commands.arguments import integer
from kvbus.gateway.redis.commands.table import Command
from kvbus.gateway.redis.job import Call, Pending
from kvbus.gateway.redis.replies import OK, RedisError, Reply, unknown_subcommand
from kvbus.gateway.redis.scripts.cache import ScriptCache, Source
from kvbus.gateway.redis.scripts.script import Script
from kvbus.gateway.redis.session import Session, SessionCommand
from kvbus.gateway.redis.view import View

_FIRST_KEY = 3
_HAS_LUPA = find_spec("lupa") is not None


def _eval(session: Session, arguments: list[bytes]) -> Reply | Pending:
    """Serve ``EVAL``, ``EVALSHA``, ``EVAL_RO`` and ``EVALSHA_RO``."""
    name, cache = arguments[0].upper(), _cache(session)
    if (count := integer(arguments[2])) < 0:
        raise RedisError("Number of keys can't be negative")
    if (end := _FIRST_KEY + count) > len(arguments):
        raise RedisError("Number of keys can't be greater than number of args")
    keys = arguments[_FIRST_KEY:end]
    # The script is cached at once, because a pipeline may refer to it before it has run.
    source = cache.get(arguments[1]) if name.startswith(b"EVALSHA") else cache.add(arguments[1])
    if source is None:
        return session.reply_in_order(RedisError("No matching script. Please use EVAL.", "NOSCRIPT"), arguments)
    is_read_only = source.is_read_only or name.endswith(b"_RO")
    command = Command(_run_in_gateway, -3, slice(_FIRST_KEY, end), writes=not is_read_only, needs_cp=True)
    return session.start(Call(command, arguments, _script(session, source, keys, arguments[end:], is_read_only)))


def _manage(session: Session, arguments: list[bytes]) -> Reply | Pending:
    cache = _cache(session)
    match arguments[1].upper(), arguments[2:]:
        case b"LOAD", [text]:
            script = _script(session, cache.add(text), None, [], is_read_only=True)
            return session.start(Call(Command(_run_in_gateway, 3, slice(0)), arguments, script))
        case b"EXISTS", [_, *_]:
            return session.reply_in_order([int(cache.get(sha) is not None) for sha in arguments[2:]], arguments)
        case b"FLUSH", options if [*map(bytes.upper, options)] in ([], [b"SYNC"], [b"ASYNC"]):
            cache.clear()
            return session.reply_in_order(OK, arguments)
        case _:
            raise unknown_subcommand(arguments, "SCRIPT LOAD script, EXISTS sha1... and FLUSH")


def _cache(session: Session) -> ScriptCache:
    if not session.service.gateway.settings.scripts:
        raise RedisError("scripts are disabled; start the gateway without --no-scripts", kind="scripts")
    if not _HAS_LUPA:
        raise RedisError(
            "scripts need the package lupa; install 'kvbus[gateway]' and restart the gateway", kind="scripts"
        )
    assert session.user is not None
    return session.service.script_caches[session.user]


def _script(
    session: Session, source: Source, keys: list[bytes] | None, arguments: list[bytes], is_read_only: bool
) -> Script:
    pool, quota = session.service.script_pool, session.script_quota
    return Script(pool, _cache(session), quota, source, keys, arguments, is_read_only, session.is_resp3)


def _run_in_gateway(view: View, arguments: list[bytes]) -> NoReturn:
    raise AssertionError("a script runs only in a worker")


_EVAL = SessionCommand(_eval, -3, in_multi="run")
SCRIPT_COMMANDS: Mapping[bytes, SessionCommand] = {
    **dict.fromkeys((b"EVAL", b"EVALSHA", b"EVAL_RO", b"EVALSHA_RO"), _EVAL),
    b"SCRIPT": SessionCommand(_manage, -2, is_exclusive=True, in_multi="run"),
}
