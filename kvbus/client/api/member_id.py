"""Which node is meant, or has answered."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import NamedTuple


class MemberId(NamedTuple):
    """A node: its cluster's name, its own, and the id of its data directory; what is empty is not known."""

    cluster: str = ""
    name: str = ""
    node_id: str = ""

    @classmethod
    def from_fields(cls, cluster: object, name: object, node_id: object) -> MemberId:
        """Build it from a reply's fields; what is no text is not known."""
        return cls(*(each if isinstance(each, str) else "" for each in (cluster, name, node_id)))


Expected = Mapping[str, MemberId]
"""Who must answer, by address."""

ANYBODY: Expected = MappingProxyType({})
