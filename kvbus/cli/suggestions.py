"""Suggestions for users who type a Redis, etcd or shell command instead of a kvbus command."""

from __future__ import annotations

from typing import Any

from kvbus.cli.help_format import PlainGroup

_SUGGESTIONS = {
    **dict.fromkeys(("set", "write"), "put"),
    **dict.fromkeys(("read", "cat", "exists", "ttl", "pttl"), "get"),
    **dict.fromkeys(("expire", "pexpire", "renew"), "touch"),
    **dict.fromkeys(("del", "rm", "unlink"), "delete"),
    **dict.fromkeys(("keys", "ls", "list", "dbsize"), "scan"),
    **dict.fromkeys(("mset", "import"), "load"),
    **dict.fromkeys(("export",), "dump"),
    **dict.fromkeys(("save", "bgsave", "snapshot"), "backup"),
    **dict.fromkeys(("info", "member", "nodes", "endpoint", "ping"), "status"),
    **dict.fromkeys(("health", "healthcheck", "doctor"), "check"),
    **dict.fromkeys(("subscribe", "psubscribe"), "watch"),
    **dict.fromkeys(("monitor",), "top"),
    **dict.fromkeys(("defrag", "compaction"), "compact"),
    **dict.fromkeys(("setnx",), "cas"),
    **dict.fromkeys(("sadd",), "add"),
    **dict.fromkeys(("srem",), "remove"),
    **dict.fromkeys(("smembers",), "members"),
    **dict.fromkeys(("hset", "hdel", "set_fields"), "set-fields"),
    **dict.fromkeys(("hget", "hgetall"), "fields"),
    **dict.fromkeys(("multi",), "txn"),
    **dict.fromkeys(("help", "select", "use"), "--help"),
    **dict.fromkeys(("up", "start", "serve", "server"), "cluster up"),
    **dict.fromkeys(("down", "stop", "shutdown"), "cluster down"),
}


class SuggestingGroup(PlainGroup):
    """A command group that responds to an unknown command by suggesting its kvbus equivalent."""

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Find the command that ``args`` begins with, or fail with a suggestion."""
        typed = args[0].lower()
        suggestion = typed if typed in self.commands else _SUGGESTIONS.get(typed, "")
        if args[0] not in self.commands and (suggestion == "--help" or suggestion.partition(" ")[0] in self.commands):
            ctx.fail(f"No such command {args[0]!r}. Did you mean {suggestion!r}?")
        return super().resolve_command(ctx, args)
