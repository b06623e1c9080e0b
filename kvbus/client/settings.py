"""The options of a client, which both clients pass to their real or simulated transport."""

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, Literal, NoReturn

from kvbus.client.api.member_id import ANY_MEMBER, Expected
from kvbus.client.api.procedures import PICKLING_ADVICE
from kvbus.client.url import checked_failure_timeout
from kvbus.core.health.signals import DEFAULT_FAILURE_TIMEOUT_MS
from kvbus.core.keyspace import DEFAULT_KEYSPACE

Routing = Literal["topology", "direct"]


@dataclass(frozen=True, kw_only=True)
class ClientSettings:
    """The keyword arguments of :class:`kvbus.Client`, which documents them."""

    keyspace: str = DEFAULT_KEYSPACE
    deadline_ms: int = 5000
    routing: Routing = "topology"
    packing: bool = True
    expected: Expected = field(default_factory=lambda: ANY_MEMBER)
    key: str | Path | None = field(default=None, repr=False)
    retry_writes: bool = False
    failure_timeout_ms: int = DEFAULT_FAILURE_TIMEOUT_MS

    def __post_init__(self) -> None:
        checked_failure_timeout(self.failure_timeout_ms)

    def __reduce__(self) -> NoReturn:
        raise TypeError(PICKLING_ADVICE)

    @classmethod
    def from_arguments(cls, arguments: Mapping[str, Any]) -> ClientSettings:
        """Take each option from the local variables of a public signature. One that lacks an option fails."""
        return cls(**{each.name: arguments[each.name] for each in fields(cls)})

    def arguments(self) -> dict[str, Any]:
        return dict(vars(self))
