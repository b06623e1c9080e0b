"""The Redis commands that a script sends with ``redis.call`` and ``redis.pcall``."""

from kvbus.core.transaction import MAX_KEYS
from kvbus.gateway.redis.commands.arguments import checked_keys
from kvbus.gateway.redis.commands.table import COMMANDS, unsupported
from kvbus.gateway.redis.replies import RedisError, Reply, shown, status
from kvbus.gateway.redis.scripts.messages import Request, Result, pack_entry, unpack_entry
from kvbus.gateway.redis.view import Entry, KeyspaceInfo, KeyspaceRefusal, Value, View

FORBIDDEN = frozenset(
    b"AUTH CLIENT CONFIG DBSIZE DISCARD EVAL EVALSHA EVALSHA_RO EVAL_RO EXEC FLUSHALL FLUSHDB FUNCTION HELLO INFO KEYS "
    b"MULTI QUIT RESET SCAN SCRIPT SELECT UNWATCH WATCH".split()
)
"""The gateway's commands that need a connection or a whole database."""
_WRONG_ARITY = "Wrong number of args calling command from script"
_MAX_FRUITLESS_COMMANDS = 32
"""A guess can send a script into an endless loop, so such a run stops after this many commands without a new key."""


class Calls:
    """Runs the commands of one script on a copy of the gateway's view.

    An undeclared key appears to be missing. The run is then void, but it continues, so that the gateway learns as many
    of these keys as possible before it reads them and runs the script again.

    A script that fails on a missing value would reveal only one key in each run. Its next run therefore guesses that
    each unknown key has the value of the last undeclared key that is known, which usually suits a loop over keys.
    """

    def __init__(self, request: Request) -> None:
        self._request = request
        self._view = View(KeyspaceInfo(*request.keyspace), {}, request.now_ms, request.seed)
        self._refusals: dict[str, str] = {}
        self._declared = frozenset(request.keys or ())
        self._guess: Value = None
        self._fruitless_commands = 0
        self.undeclared: list[bytes] = []

    @property
    def is_search_over(self) -> bool:
        """Whether a void run should stop looking for further keys."""
        return len(self.undeclared) > MAX_KEYS or self._fruitless_commands > _MAX_FRUITLESS_COMMANDS

    def run(self, arguments: list[bytes]) -> Reply:
        """Run a command. An error is returned, not raised."""
        self._fruitless_commands += self._request.guesses
        try:
            return self._run(arguments)
        except RedisError as error:
            if error.kind:
                self.record_refusal(error.kind, error.message)
            return error.as_reply()

    def record_refusal(self, kind: str, message: str) -> None:
        self._refusals.setdefault(kind, message)

    def result(self, reply: bytes) -> Result:
        before = self._request.entries
        entries = {key: each for key, entry in self._view.entries.items() if (each := pack_entry(entry)) != before[key]}
        return Result(reply, entries, refusals=tuple(self._refusals.items()))

    def _run(self, arguments: list[bytes]) -> Reply:
        if not arguments:
            raise RedisError("Please specify at least one argument for this call")
        if (command := COMMANDS.get(arguments[0].upper())) is None:
            return self._run_without_keys(arguments)
        if len(arguments) != command.arity and not 0 < -command.arity <= len(arguments):
            raise RedisError(_WRONG_ARITY)
        if command.writes and self._request.write_error:
            code, _, message = self._request.write_error.partition(" ")
            raise RedisError(message, code)
        for key in checked_keys(arguments[command.keys]):
            if key not in self._view.entries:
                self._view.entries[key] = self._entry(key)
        return command.run(self._view, arguments)

    def _entry(self, key: bytes) -> Entry:
        self._fruitless_commands = 0
        if (packed := self._request.entries.get(key)) is not None:
            entry = unpack_entry(packed)
            if self._request.guesses and key not in self._declared:
                self._guess = entry.value
            return entry
        if self._view.keyspace.placement != "one" and key not in self._request.other_keys:
            raise KeyspaceRefusal(
                f"the script uses a key that is not in KEYS; pass it in KEYS, or {self._view.keyspace.remedy}",
                "CROSSSLOT",
                kind="cross_slot",
            )
        self.undeclared.append(key)
        return Entry(self._guess)

    def _run_without_keys(self, arguments: list[bytes]) -> Reply:
        match arguments[0].upper(), arguments[1:]:
            case b"PING", []:
                return status(b"PONG")
            case b"PING" | b"ECHO", [text]:
                return text
            case b"TIME", []:
                return [b"%d" % part for part in divmod(self._view.now_ms * 1000, 1_000_000)]
            case b"PING" | b"ECHO" | b"TIME", _:
                raise RedisError(_WRONG_ARITY)
            case name, _ if name in FORBIDDEN:
                message = f"This command is not allowed from script; send {shown(name)} outside of the script"
                raise RedisError(message, kind="script_command")
            case _:
                error = unsupported(arguments[0])
                raise RedisError(f"Unknown command called from script: {error.message}", kind=error.kind)
