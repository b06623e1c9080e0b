"""The invariant of Paxos: all nodes that store a topology document of one lineage and epoch store the same one."""

from collections.abc import Callable

from kvbus.core.lineage import TopologyVersion
from kvbus.core.topology.document import Document


class ChosenDocuments:
    """Remembers every topology document that a node has stored and applied, and compares those of equal versions."""

    def __init__(self, is_up: Callable[[str], bool]) -> None:
        self._is_up = is_up
        self._documents: dict[TopologyVersion, dict[str, Document]] = {}

    def record(self, name: str, document: Document) -> None:
        """Record a document of the node ``name``, and assert that no node has had another one of its version.

        A node that is down no longer counts once the operator has declared its data directory lost. A restored sole
        voter cannot learn what that directory held.
        """
        documents = self._documents.setdefault(document.version, {})
        for other, known in list(documents.items()):
            if known.encode() == document.encode():
                document = known
                break
            is_lost = not self._is_up(other) and _voter_id(document, other) != _voter_id(known, other)
            assert is_lost, f"{name} and {other} have different documents of {document.version}"
            del documents[other]
        documents[name] = document

    def forget_lost(self, name: str, document: Document) -> None:
        """Forget the documents that a node has lost, because it starts from a disk that has only ``document``.

        A cluster whose disks have all been emptied or restored may choose the documents of those epochs again.
        """
        for version, documents in self._documents.items():
            if version.epoch > document.epoch or version.lineage != document.lineage:
                documents.pop(name, None)


def _voter_id(document: Document, name: str) -> str | None:
    """Return the id of a member's data directory, or None if the document has no such member."""
    node = document.named(name)
    return None if node is None else document.entries[node].voter
