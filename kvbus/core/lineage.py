"""Lineages, which keep a restored or copied cluster apart from its original. Source: PEER_PROTOCOL.md, "Adoption".

A cluster begins in the empty lineage. ``kvbus adopt`` moves a data directory into the lineage that the operator's token
decides. Every id of a data directory has a different form in each lineage, so the nodes of two lineages share no id.
"""

from hashlib import sha256
from typing import NamedTuple

_ID_DIGITS = 32


class TopologyVersion(NamedTuple):
    """The lineage and the epoch of a topology document."""

    lineage: str
    epoch: int


def supersedes(offered: TopologyVersion, known: TopologyVersion, lineage: str) -> bool:
    """Return whether a node or a client of ``lineage`` must replace the topology ``known`` with ``offered``.

    A restore abandons the documents that follow the snapshots, so a higher epoch does not imply a later document. Any
    document of ``lineage`` therefore supersedes those of other lineages, and is never superseded by them.
    """
    return (offered.lineage == lineage, offered.epoch) > (known.lineage == lineage, known.epoch)


def lineage_of(token: str) -> str:
    """Return the lineage that ``token`` decides."""
    return sha256(token.encode(errors="surrogateescape")).hexdigest()[:_ID_DIGITS]


def translate_id(node_id: str, source: str, target: str) -> str:
    """Return the form that an id of the lineage ``source`` has in the lineage ``target``.

    The result does not depend on the lineages in between, so a node that was adopted with a mistyped token can be
    adopted again.
    """
    try:
        number = int(node_id, 16) ^ int(source or "0", 16) ^ int(target or "0", 16)
    except ValueError:
        # No version of kvbus generates such an id, but a hello may hold any text.
        return ""
    return f"{number:0{_ID_DIGITS}x}"
