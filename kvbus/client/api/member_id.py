"""The identity of a node, which the handshake verifies."""

from collections.abc import Mapping
from types import MappingProxyType
from typing import NamedTuple


class MemberId(NamedTuple):
    """A node's cluster name, its own name and the id of its data directory. An empty field is unknown."""

    cluster: str = ""
    name: str = ""
    node_id: str = ""

    @classmethod
    def from_fields(cls, cluster: object, name: object, node_id: object) -> MemberId:
        """Build an identity from the fields of a reply. A field that is not a string is treated as unknown."""
        return cls(*(each if isinstance(each, str) else "" for each in (cluster, name, node_id)))


Expected = Mapping[str, MemberId]
"""The identity of the node that must respond at each address."""

ANY_MEMBER: Expected = MappingProxyType({})
