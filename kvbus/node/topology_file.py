"""``topology.json``, which stores the newest topology document and the node's Paxos votes on the next one.

If the file is absent, the topology is at its first version (epoch 1) and is derived from the configuration. The file is
one JSON object and is replaced atomically and durably. The votes and each document have their own checksums.

``topology.reserve`` holds disk space for the next version of the file. A node can act only on a document that it has
written, so without the reserve a node with a full disk could not even be decommissioned. The reserve also lets
such a node record its Raft votes and the end of its rebuild in ``node.json``.
"""

import json
from collections.abc import Callable
from dataclasses import replace
from typing import cast
from uuid import uuid4

from kvbus.cluster.paxos import NO_BALLOT, Ballot, PaxosState, document_of
from kvbus.core.backup.advice import RECOVERY_ADVICE
from kvbus.core.topology.document import FIRST_EPOCH, Document, LaterVersionError, json_with_documents
from kvbus.errors import ConfigError, CorruptionError
from kvbus.identity.node_file import checksum_of
from kvbus.ports.disk import Folder, HeldDisk
from kvbus.store.reserved_file import ReservedFile

TOPOLOGY_NAME = "topology.json"
_FORMAT = 1
_ADVICE = f"copy the file from another node, if there is one. {RECOVERY_ADVICE}"
_RESERVE_PATH = "topology.reserve"
_RESERVED_DOCUMENTS = 4
"""The size of the reserve, in documents. The file holds up to two, and rebalancing makes each of them larger."""


class TopologyFile:
    """Reads and replaces ``topology.json`` in one data directory. ``new_id`` generates a new voter id.

    A voter id identifies the Paxos state in this file. A directory that has lost its votes gets a new voter id.
    """

    def __init__(self, disk: HeldDisk, display_path: str, new_id: Callable[[], str] = lambda: uuid4().hex) -> None:
        self._disk = disk
        self._display_path = display_path
        self._new_id = new_id
        self._state: PaxosState | None = None

    def read(self, *, must_exist: bool = False) -> Document | None:
        """Return the stored document, or None if there is none or it is still at epoch 1.

        Raises:
            ConfigError: A later version of kvbus wrote the file.
            CorruptionError: The file cannot be parsed, or it is missing although it ``must_exist``.
        """
        state = self._state = read_paxos_state(self._disk, self._display_path, must_exist=must_exist)
        return state.document if state is not None and state.document.epoch > 1 else None

    @property
    def voter(self) -> str:
        """The voter id that was read from the file, or empty if there is none yet."""
        return self._state.voter if self._state is not None else ""

    def start(self, document: Document, *, is_copy: bool) -> PaxosState:
        """Return the node's initial Paxos state. ``document`` is the newest document that it knows.

        A copied data directory gets a new voter id and no votes, because it may lack votes cast after the copy was
        made.
        """
        state = self._state
        if state is None or is_copy:
            return PaxosState(document=document, voter=self._new_id())
        if state.document.epoch != document.epoch:
            return PaxosState(document=document, voter=state.voter)
        # The configuration file defines the first document, and its addresses may have been edited since the vote.
        return replace(state, document=document) if document.epoch == FIRST_EPOCH else state

    def save(self, state: PaxosState) -> None:
        """Replace the file durably.

        Raises:
            OSError: The disk is full or failing. The file is unchanged.
        """
        fields = {"format": _FORMAT, "voter": state.voter, "promised": state.promised, "accepted": state.accepted}
        self._disk.replace(
            TOPOLOGY_NAME,
            json_with_documents({**fields, "check": checksum_of(fields)}, value=state.value, document=state.document),
        )
        self._state = state


class ReservedSpace(ReservedFile):
    """Disk space that is released only to write the topology or the node's identity on a full disk."""

    def __init__(self, disk: HeldDisk) -> None:
        super().__init__(disk, _RESERVE_PATH, is_durable=True)

    def reserve_for(self, document: Document) -> None:
        """Reserve enough space to replace a file that holds ``document``, or as much as the disk has."""
        self.reserve(_RESERVED_DOCUMENTS * len(document.encode()))


def read_paxos_state(folder: Folder, display_path: str, *, must_exist: bool) -> PaxosState | None:
    """Return the contents of ``topology.json``, or None if there is no such file.

    Raises:
        ConfigError: A later version of kvbus wrote the file.
        CorruptionError: The file cannot be parsed, or it is missing although it ``must_exist``.
    """
    path = f"{display_path}/{TOPOLOGY_NAME}"
    try:
        fields = cast("dict[str, object]", json.loads(folder.read(TOPOLOGY_NAME)))
        document, value, check = fields.pop("document"), fields.pop("value"), fields.pop("check", None)
        if check not in (None, checksum_of(fields)):
            raise ValueError("the check fails")
        if fields["format"] != _FORMAT:
            raise LaterVersionError(f"it has format {fields['format']}; upgrade kvbus")
        return PaxosState(
            document=document_of(document),
            voter=str(fields["voter"]),
            promised=_ballot(fields["promised"]),
            accepted=_ballot(fields["accepted"]),
            value=None if value is None else document_of(value),
        )
    except FileNotFoundError as error:
        if must_exist:
            raise CorruptionError(f"the file is missing; {_ADVICE}", path, 0) from error
        return None
    except LaterVersionError as error:
        raise ConfigError(f"a later version of kvbus has written {path}: {error}") from error
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise CorruptionError(f"not readable ({error}); {_ADVICE}", path, 0) from error


def document_in(data: bytes) -> Document:
    """Return the topology document from the contents of a ``topology.json``.

    Raises:
        ValueError, KeyError, TypeError, RecursionError: The contents are corrupt.
    """
    return document_of(json.loads(data)["document"])


def _ballot(value: object) -> Ballot:
    count, node = cast("tuple[int, int]", value)
    return (count, node) if count else NO_BALLOT
