"""Adoption, which turns restored or copied data directories into a cluster of their own.

``kvbus adopt`` moves a directory into a new lineage (see :mod:`kvbus.core.lineage`). The node then starts as
a copy, takes the members' addresses from its file and serves no clients. When all members have met, they decide a
topology document that raises the revisions and records the lineage, which completes the adoption.
"""

from collections.abc import Mapping
from dataclasses import replace

from kvbus.config.loader import NodeConfig
from kvbus.config.overrides import as_recorded
from kvbus.core.lineage import lineage_of, translate_id
from kvbus.core.topology import Member
from kvbus.core.topology.document import Document
from kvbus.errors import ConfigError
from kvbus.identity.handshake import KnownPeer
from kvbus.identity.node_file import IDENTITY_NAME, IdentityFile, NodeIdentity
from kvbus.node.topology_file import ReservedSpace, TopologyFile
from kvbus.ports.disk import HeldDisk

_NO_STAMP = "adopted"
"""No disk has this stamp, so the directory starts as a copy."""


def adopt_directory(disk: HeldDisk, config: NodeConfig, token: str) -> bool:
    """Mark a stopped node's data directory as adopted. Return False if it already has the lineage of ``token``.

    Raises:
        ConfigError: The directory is empty, belongs to another node or has diverged, or the file omits an address.
        CorruptionError: ``node.json`` or ``topology.json`` cannot be read.
    """
    file, lineage = IdentityFile(disk, config.data_dir), lineage_of(token)
    if (identity := file.read()) is None:
        raise ConfigError(
            f"{config.data_dir} has no {IDENTITY_NAME}, so there is nothing to adopt; restore the node's data there, "
            "or start the node with an empty directory to have it rebuilt"
        )
    file.check_owner(identity, config.cluster, config.name)
    if identity.lineage == lineage:
        return False
    if identity.divergence:
        raise ConfigError(
            f"the CP data in {config.data_dir} contradicts that of the other members; restore the snapshots of all "
            "nodes again, and adopt them before you start any node"
        )
    if (document := TopologyFile(disk, config.data_dir).read(must_exist=identity.is_topology_saved)) is not None:
        # Report a missing address now, instead of at the start.
        with_file_addresses(document, config, identity.file_settings)
    ReservedSpace(disk).write(lambda: file.save(_in_lineage(identity, lineage)))
    return True


def _in_lineage(identity: NodeIdentity, lineage: str) -> NodeIdentity:
    """Return the identity with translated ids, and without any evidence that an image is older than another."""

    def translate(node_id: str) -> str:
        return translate_id(node_id, identity.lineage, lineage)

    peers = {name: KnownPeer(translate(each.node_id), 0, each.features) for name, each in identity.known_peers.items()}
    return replace(
        identity,
        lineage=lineage,
        node_id=translate(identity.node_id),
        former_ids=tuple(map(translate, identity.former_ids)),
        known_peers=peers,
        peer_positions={},
        loss="",
        stamp=_NO_STAMP,
        # The adoption raises the revisions itself.
        expects_new_stamp=True,
        has_copied_logs=False,
    )


def lists_new_addresses(config: NodeConfig, document: Document, file_settings: Mapping[str, str]) -> list[str]:
    """Return the members to which the file gives addresses that the cluster does not know them by.

    When a member moves, the files of the others keep its earlier addresses, from the creation of the cluster or from
    its last adoption. An address is therefore new only if the file has been edited. ``file_settings`` holds the values
    from before any edit.
    """
    stored = {document.entries[node].member.name: document.entries[node].member for node in document.current_members()}
    founders = {member.name: member for member in document.founders}

    def is_new(member: Member) -> bool:
        known = [stored[member.name]]
        if member.name != config.name:
            known.append(as_recorded(founders.get(member.name, stored[member.name]), file_settings))
        return _addresses(member) not in map(_addresses, known)

    return [member.name for member in config.members if member.name in stored and is_new(member)]


def with_file_addresses(document: Document, config: NodeConfig, file_settings: Mapping[str, str]) -> Document:
    """Return ``document`` with the addresses of the file, if the file has new ones. The epoch is unchanged.

    Every node edits its own copy of the document, so all files must list the same members.

    Raises:
        ConfigError: The file has new addresses and omits a member, which the node would dial in the original cluster.
            It is also raised if this node has moved and the file has its original address, because the other members
            would keep dialling the recorded one.
    """
    if not (changed := lists_new_addresses(config, document, file_settings)):
        return document
    listed = {member.name: member for member in config.members}
    if changed == [config.name] and _addresses(listed[config.name]) in map(_addresses, document.founders):
        recorded = next(entry.member for entry in reversed(document.entries) if entry.member.name == config.name)
        raise ConfigError(
            f"{config.name} has moved since the cluster was created, but the configuration has its first address; "
            f"restore {config.name} at {recorded.client} and move it after the adoption, or give it a new address in "
            "the file of every node"
        )
    names = [document.entries[node].member.name for node in document.current_members()]
    if missing := [name for name in names if name not in listed]:
        raise ConfigError(
            f"the configuration has new addresses, but none for {', '.join(missing)}; list all members in [cluster] "
            "initial_members in the file of every node, and remove [cluster] join"
        )

    def moved(member: Member) -> Member:
        new = listed.get(member.name, member)
        return replace(member, client=new.client, peer=new.peer, gossip=new.gossip)

    entries = tuple(replace(entry, member=moved(entry.member)) for entry in document.entries)
    return replace(document, entries=entries, founders=tuple(map(moved, document.founders)))


def _addresses(member: Member) -> tuple[str, ...]:
    return member.client, member.peer, member.gossip
