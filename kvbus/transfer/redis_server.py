"""The connection to the Redis or Valkey server that ``kvbus load`` copies. It adapts redis-py and hides passwords."""

import os
import re
import ssl
from collections.abc import Sequence
from importlib import import_module
from typing import Any, NamedTuple
from urllib.parse import parse_qs, urlsplit

from kvbus.errors import ConfigError

_PASSWORD_VARIABLE = "REDISCLI_AUTH"
_TIMEOUT_SECONDS = 15
_TLS_OPTIONS = ("ssl_ca_certs", "ssl_certfile", "ssl_keyfile", "ssl_password", "ssl_cert_reqs", "ssl_check_hostname")
_OPTIONS = ("db", "username", "password", "socket_timeout")
_INVALID_URL = (
    "the URL is not valid; write redis://HOST:PORT/DB or redis://USER:PASSWORD@HOST:PORT/DB, with a number as DB, "
    "with rediss:// for TLS, and with a percent-encoded password"
)


class SourceFailed(ConfigError):
    """The server cannot be read."""


class Refused(NamedTuple):
    """The error reply to one command."""

    message: str
    advice: str


class RedisServer:
    """One database of a server. Its ``name`` is the URL without credentials.

    Raises:
        ConfigError: The URL is not valid, or redis-py is not installed.
    """

    def __init__(self, url: str) -> None:
        try:
            self._redis: Any = import_module("redis")
        except ImportError:
            raise ConfigError(
                "loading from Redis needs the package redis; install kvbus with the extra redis: 'kvbus[redis]'"
            ) from None
        url = re.sub(r"(?i)^valkey", "redis", url)
        try:
            _check_url(url)
            # Python's strict check refuses private authorities that redis-cli accepts, such as those without keyUsage.
            tls = {"ssl_exclude_verify_flags": [ssl.VERIFY_X509_STRICT]} if urlsplit(url).scheme == "rediss" else {}
            self._pool = self._redis.ConnectionPool.from_url(
                url, password=os.environ.get(_PASSWORD_VARIABLE), protocol=2, socket_timeout=_TIMEOUT_SECONDS, **tls
            )
        except ValueError:
            # The message could contain a part of the password.
            raise ConfigError(_INVALID_URL) from None
        parts, options = urlsplit(url), self._pool.connection_kwargs
        self.database: int = options.get("db", 0)
        self.name = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}/{self.database}"
        self._password: str | None = options["password"]
        self._connection: Any = None

    def close(self) -> None:
        self._pool.disconnect()

    def call(self, *command: bytes | str | int) -> Any:
        """Return the reply to a command, or raise ``SourceFailed``."""
        (reply,) = self.pipeline([command])
        if isinstance(reply, Refused):
            raise SourceFailed(f"{self.name} has refused {command[0]!s}: {reply.message}; {reply.advice}")
        return reply

    def pipeline(self, commands: Sequence[Sequence[bytes | str | int]]) -> list[Any]:
        """Return the RESP2 reply or a ``Refused`` for each command, or raise ``SourceFailed``."""
        try:
            self._connection = self._connection or self._pool.get_connection()
            self._connection.send_packed_command(self._connection.pack_commands(commands))
            return [self._reply() for _ in commands]
        except (self._redis.RedisError, OSError, ValueError) as error:
            raise SourceFailed(f"{self.name} cannot be read: {self._message(error)}; {self._advice(error)}") from None

    def _reply(self) -> Any:
        try:
            return self._connection.read_response()
        except self._redis.ResponseError as error:
            return Refused(self._message(error), self._advice(error))

    def _advice(self, error: Exception) -> str:
        errors, message = self._redis.exceptions, str(error)
        if isinstance(error, errors.AuthenticationError):
            return f"check the user and the password in the URL, or the password in {_PASSWORD_VARIABLE}"
        if isinstance(error, errors.BusyLoadingError):
            return "wait until it has loaded its data, and try again"
        if isinstance(error, errors.NoPermissionError):
            return "the user needs ~* +@read +select"
        if isinstance(error, errors.MasterDownError):
            return "load from the primary, or restore the replica's link to it"
        if message.startswith("BUSY"):
            return "wait until its script has finished, and try again"
        if message.startswith("unknown command"):
            return "enable that command; if this server is a Sentinel, load from the primary that it monitors"
        if message.startswith("max number of clients"):
            return "close some of its connections, or raise its maxclients"
        if isinstance(error, errors.ResponseError):
            return "check the database number and the server's settings"
        if "CERTIFICATE" in message or isinstance(error.__context__, FileNotFoundError):
            return "check the URL's options ssl_ca_certs, ssl_certfile and ssl_keyfile"
        return "check that the server runs at this address, and use rediss:// only if it has TLS"

    def _message(self, error: Exception) -> str:
        # A server repeats the arguments of a command that it does not know, which may be AUTH.
        message = str(error).partition(", with args")[0]
        return (message.replace(self._password, "***") if self._password else message).rstrip(".?")


def _check_url(url: str) -> None:
    """Reject the mistakes that redis-py would ignore, such as a database that is not a number."""
    parts = urlsplit(url)
    if (
        parts.scheme not in ("redis", "rediss")
        or not parts.hostname
        or not re.fullmatch(r"/?|/[0-9]+/?", parts.path)
        or "@" in parts.query
        or parts.fragment
    ):
        raise ConfigError(_INVALID_URL)
    allowed = _OPTIONS + _TLS_OPTIONS * (parts.scheme == "rediss")
    if parse_qs(parts.query, keep_blank_values=True).keys() - allowed:
        raise ConfigError(f"the URL has an unknown option; {parts.scheme}:// accepts only {', '.join(allowed)}")
