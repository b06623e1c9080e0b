"""The gateway's users: which password selects which kvbus credentials, and the client that a user's requests share.

Source: docs/guides/gateway.md, "Security".
"""

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping
from hashlib import sha256
from pathlib import Path
from typing import cast

from kvbus.client.aio.client import AsyncClient
from kvbus.client.facts import ClusterFacts, KeyspaceFacts
from kvbus.errors import BadRequest, ClientError, ConfigError, Unsupported, WrongType
from kvbus.gateway.clock import SYSTEM_CLOCK, Clock
from kvbus.security.key_files import is_inline, read_secret
from kvbus.system.paths import exists

DEFAULT_USER = "default"
_FIELDS = ("password", "key")
_SHORTEST_PASSWORD = 16
# A password must fit into an HTTP header unchanged.
_PASSWORD = re.compile(rf"[!-~]{{{_SHORTEST_PASSWORD},512}}")
_FRESH_SECONDS = 5.0
_HELLO_DEADLINE_MS = 1500
_PAUSE_WAIT_SECONDS, _PAUSE_POLL_SECONDS = 1.0, 0.01

SETTINGS_ERRORS = (BadRequest, Unsupported, WrongType)
"""The errors that outdated keyspace settings can cause, for example after a keyspace was dropped and added again."""

Connect = Callable[[str | Path | None], AsyncClient]
"""Opens a client with the given credentials file."""


class User:
    """One set of kvbus credentials. All connections of a user share its client, so their requests are batched."""

    def __init__(
        self, name: str, client: AsyncClient, key: str | Path | None = None, clock: Clock = SYSTEM_CLOCK
    ) -> None:
        self.name = name
        self.client = client
        self.key = key
        self.clock = clock
        self._description: ClusterFacts | None = None
        self._requested_at = 0.0
        self._refresh: asyncio.Task[ClusterFacts | ClientError] | None = None

    @property
    def was_idle(self) -> bool:
        """Whether no request has renewed the description for so long that it may be of any age."""
        return self._description is not None and self.clock.monotonic() - self._requested_at > 2 * _FRESH_SECONDS

    async def describe(self, *, fresh: bool = False) -> ClusterFacts:
        """Return the cluster's description. Without ``fresh``, an old one is returned and renewed in the background.

        Raises:
            ClientError: No node has responded.
        """
        known = None if fresh else self._description
        if known is not None and self.clock.monotonic() - self._requested_at < _FRESH_SECONDS:
            return known
        if self._refresh is None or self._refresh.done():
            self._requested_at = self.clock.monotonic()
            self._refresh = asyncio.create_task(self._fetch_description())
        if known is not None:
            return known
        outcome = await asyncio.shield(self._refresh)
        if isinstance(outcome, ClientError):
            raise outcome
        return outcome

    async def keyspace(self, name: str) -> KeyspaceFacts:
        """Return the settings of a keyspace.

        Raises:
            UnknownKeyspace: The keyspace does not exist.
            ClientError: No node has responded.
        """
        return (await self.describe()).keyspaces.get(name) or (await self.describe(fresh=True)).keyspace(name)

    async def refresh(self) -> ClusterFacts:
        """Return a fresh description, or the last one if no node responds."""
        try:
            return await self.describe(fresh=True)
        except ClientError:
            return await self.describe()

    async def with_current_settings[T](self, step: Callable[[], Awaitable[T]]) -> T:
        """Run a step that writes nothing. If it is refused and the description was outdated, run it again."""
        known = await self.describe()
        try:
            return await step()
        except SETTINGS_ERRORS:
            if known.has_settings_of(await self.refresh()):
                raise
        return await step()

    async def close(self) -> None:
        if self._refresh is not None:
            self._refresh.cancel()
        await self.client.close()

    async def _fetch_description(self) -> ClusterFacts | ClientError:
        try:
            facts = ClusterFacts(await self.client.hello(deadline_ms=_HELLO_DEADLINE_MS))
            # A node that still pauses a keyspace may not know yet that another node serves it in a new mode.
            deadline = self.clock.monotonic() + _PAUSE_WAIT_SECONDS
            while self._description is not None and _has_paused_keyspace(facts) and self.clock.monotonic() < deadline:
                await asyncio.sleep(_PAUSE_POLL_SECONDS)
                facts = ClusterFacts(await self.client.hello(deadline_ms=_HELLO_DEADLINE_MS))
        except ClientError as error:
            return error
        self._description = facts
        return facts


class Users:
    """All users of a gateway. ``anonymous`` serves requests without a password, and is None if one is required."""

    def __init__(self, by_password: Mapping[str, User], anonymous: User | None = None) -> None:
        # The time that a look-up by digest takes reveals nothing about a password.
        self._by_digest = {sha256(password.encode()).digest(): user for password, user in by_password.items()}
        self.anonymous = anonymous
        self.all = [*by_password.values(), *([anonymous] if anonymous else [])]

    @classmethod
    def load(cls, path: Path | None, default_key: str | Path | None, connect: Connect) -> Users:
        """Read a users file. Without one, every request uses the credentials file ``default_key``.

        Raises:
            ConfigError: The users file or a credentials file cannot be used.
        """
        if path is None:
            return cls({}, User(DEFAULT_USER, connect(default_key), default_key))
        return cls({password: User(name, connect(key), key) for password, (name, key) in _read_users(path).items()})

    def authenticate(self, password: bytes, name: bytes | None = None) -> User | None:
        """Return the user with this password, or None. A ``name`` other than ``default`` must be that user's name."""
        user = self._by_digest.get(sha256(password).digest())
        is_named = user is not None and name in (None, DEFAULT_USER.encode(), user.name.encode())
        return user if is_named else None

    async def close(self) -> None:
        for user in self.all:
            await user.close()


def _has_paused_keyspace(facts: ClusterFacts) -> bool:
    return any(each.is_paused for each in facts.keyspaces.values())


def _read_users(path: Path) -> dict[str, tuple[str, Path | str]]:
    """Return each password's user name and credentials file. An empty string means no credentials."""
    if not exists(path):
        raise ConfigError(f'there is no users file {path}; create it with a table such as [shop] password = "…"')
    users: dict[str, tuple[str, Path | str]] = {}
    for name, entry in read_secret(path).items():
        if not isinstance(entry, Mapping):
            raise ConfigError(f"{path}: {name} is outside a table; start with a user's name, such as [shop]")
        table = cast("Mapping[str, object]", entry)
        if unknown := [each for each in table if each not in _FIELDS]:
            raise ConfigError(f"{path}: [{name}] {unknown[0]} is unknown; valid fields: {', '.join(_FIELDS)}")
        password, key = table.get("password"), table.get("key", "")
        if not isinstance(password, str) or not _PASSWORD.fullmatch(password):
            raise ConfigError(
                f"{path}: [{name}] password must have {_SHORTEST_PASSWORD} to 512 ASCII characters and no spaces; "
                "generate one with: openssl rand -hex 16"
            )
        if not isinstance(key, str) or "\0" in key:
            raise ConfigError(f'{path}: [{name}] key must be the path of a credentials file, such as "{name}.key"')
        if password in users:
            raise ConfigError(f"{path}: [{users[password][0]}] and [{name}] have the same password; change one")
        users[password] = (name, path.parent / key if key and not is_inline(key) else key)
    if not users:
        raise ConfigError(f'{path} names no user; add a table such as [shop] password = "…"')
    return users
