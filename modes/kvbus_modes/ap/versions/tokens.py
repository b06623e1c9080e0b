"""The display of causal contexts. The command line imports this module without the rest of the mode."""

from collections.abc import Sequence

from kvbus_modes.ap.versions.context import Context


class Tokens:
    """The methods that :class:`kvbus.ports.mode.VersionedPlugin` adds to a plug-in."""

    def clock(self, token: bytes) -> dict[int, int]:
        """Map each node's short id (its numeric id) to the number of that node's writes in a causal context."""
        return Context.from_bytes(token).clock()

    def dots(self, token: bytes) -> Sequence[tuple[int, int, int, int]]:
        """Return each range of consecutive writes in a context, for debugging.

        A range is the tuple (the node's short id, version epoch, first counter, last counter).
        """
        return [(*actor, first, last) for actor, first, last in Context.from_bytes(token).dots()]


TOKENS = Tokens()
