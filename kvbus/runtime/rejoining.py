"""``[cluster] rejoin``: empty the data directory of a former member, so that the node can join as a new member.

After a node has left the cluster, an orchestrator may give the same name and volume to a new node. The directory is
emptied only if a topology document proves that the cluster has removed the old node. The document comes either from the
directory or from a current member. A removal is final, so an outdated document is safe to use. At worst, it does not
show the removal yet.
"""

import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import cast

from kvbus.config.loader import NodeConfig
from kvbus.errors import ClientError
from kvbus.identity.node_file import IdentityFile, NodeIdentity
from kvbus.node.topology_file import TopologyFile
from kvbus.runtime.disk.os_disk import OsDisk
from kvbus.runtime.joining import request_member
from kvbus.runtime.transport.authentication import ClusterKeys
from kvbus.runtime.transport.sockets import Log
from kvbus.system.paths import is_dir
from kvbus.wire.cbor import dumps

_MARKER = "DISCARDING"
"""The name of a file that exists while the directory is being emptied.

If the node crashes meanwhile, it finds this file at its next start and finishes emptying the directory.
"""
_PRESERVED = (_MARKER, "LOCK", "lost+found")
_TIMEOUT_SECONDS = 2.0


def discard_former_member(disk: OsDisk, config: NodeConfig, log: Log) -> None:
    """Empty the data directory if it belongs to a node of this name that the cluster has removed.

    Raises:
        CorruptionError: ``node.json`` or ``topology.json`` cannot be read. Nothing is deleted.
    """
    if _MARKER not in disk.list():
        if not _was_removed(disk, config, log):
            return
        disk.replace(_MARKER, b"")
    log("former_member_discarded", {"data_dir": config.data_dir})
    # Delete node.json first. Without it, no version of kvbus starts from the files that remain after a crash.
    Path(disk.root, "node.json").unlink(missing_ok=True)
    disk.sync_folder()
    for path in Path(disk.root).iterdir():
        if path.name in _PRESERVED:
            continue
        if is_dir(path) and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink()
    disk.sync_folder()
    disk.remove(_MARKER)
    disk.sync_folder()


def _was_removed(disk: OsDisk, config: NodeConfig, log: Log) -> bool:
    document = TopologyFile(disk, config.data_dir).read()
    identity = IdentityFile(disk, config.data_dir).read()
    if document is None or identity is None or (identity.cluster, identity.name) != (config.cluster, config.name):
        return False
    node = document.named(config.name)
    if node is None:
        return any(entry.member.name == config.name for entry in document.entries)
    # Ask the current members, because a node that was force-removed while it was down has no record of its removal.
    nodes = _current_nodes(config, log)
    if node >= len(nodes) or not _is_same_cluster(identity, nodes):
        return False
    return (nodes[node]["name"], nodes[node]["status"]) == (config.name, "gone")


def _current_nodes(config: NodeConfig, log: Log) -> Sequence[Mapping[str, object]]:
    """Ask the members in turn for the topology's nodes, and return the first response.

    A node's position in the result is its short id, the permanent number of a member. The result is empty if no member
    responds.
    """
    keys = ClusterKeys(Path(config.keys)) if config.keys else None
    for attempt, address in enumerate(config.join):
        try:
            reply = request_member(address, dumps({"id": 1, "op": "topology"}), keys, attempt, _TIMEOUT_SECONDS)
        except ClientError as error:
            log("membership_not_checked", {"asked": address, "reason": str(error)})
        else:
            return cast("Sequence[Mapping[str, object]]", reply["nodes"])
    return ()


def _is_same_cluster(identity: NodeIdentity, nodes: Sequence[Mapping[str, object]]) -> bool:
    """Return whether ``nodes`` include a peer that this data directory has recorded.

    Comparing cluster names is not enough, because two clusters may have the same name. The result is also True if the
    directory has recorded no peer, because such a directory holds no data.
    """
    known_ids = {known.node_id for known in identity.known_peers.values()}
    return not known_ids or any(node.get("node_id") in known_ids for node in nodes)
