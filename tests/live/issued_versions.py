"""Track the versions returned by puts, to check that no version of a key is issued twice."""

from kvbus.plugins import token_dots

Dot = tuple[int, int, int]
_FIRST_SEAL = 0xFF << 56
"""A dot with at least this counter stands for pruned epochs, and not for a write (RECORD.md, "Contexts of clients")."""


class IssuedVersions:
    """A map from each key's dots (server, epoch, counter) to their values, derived from put contexts."""

    def __init__(self) -> None:
        self._values: dict[tuple[bytes, Dot], bytes] = {}

    def __len__(self) -> int:
        return len(self._values)

    def note(self, key: bytes, value: bytes, before: bytes | None, after: bytes | None) -> None:
        """Record a put. The reply's context ``after`` must cover one more dot than the request's ``before``."""
        fresh = {dot for dot in _dots(after) - _dots(before) if dot[2] < _FIRST_SEAL}
        assert len(fresh) == 1, f"the reply's context covers {sorted(fresh)} beyond the request's"
        (dot,) = fresh
        earlier = self._values.setdefault((key, dot), value)
        assert earlier == value, f"{dot} at {key!r} stands for {earlier!r} and for {value!r}"


def _dots(ctx: bytes | None) -> set[Dot]:
    runs = token_dots("ap", ctx) if ctx else []
    return {(server, epoch, counter) for server, epoch, first, last in runs for counter in range(first, last + 1)}
