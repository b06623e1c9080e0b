"""The keys that a restore, a dump or a bulk delete selects."""

from typing import NamedTuple

from kvbus.core.placement.tags import prefix_tag


class KeySelection(NamedTuple):
    """The keys that start with ``prefix`` and have the hash tag ``tag``. An empty field selects all keys.

    The tag is the text between the braces, whatever the keyspace's placement is.
    """

    prefix: bytes = b""
    tag: bytes = b""

    @property
    def is_partial(self) -> bool:
        """Whether some keys are not selected."""
        return bool(self.prefix or self.tag)

    def selects(self, key: bytes) -> bool:
        return key.startswith(self.prefix) and (not self.tag or prefix_tag("tags", key) == self.tag)

    def may_overlap(self, other: KeySelection) -> bool:
        """Return False if no key can be in both selections."""
        shorter, longer = sorted((self.prefix, other.prefix), key=len)
        return longer.startswith(shorter) and len({self.tag, other.tag, prefix_tag("tags", longer) or b""} - {b""}) < 2

    def covers(self, other: KeySelection) -> bool:
        """Return whether every key of ``other`` is known to be selected."""
        return other.prefix.startswith(self.prefix) and self.tag in (b"", other.tag, prefix_tag("tags", other.prefix))
