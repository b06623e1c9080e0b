"""The membership of a local cluster, read from the nodes' data directories so that no node has to be running."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import cast

import tomli_w

from kvbus.config.schema import read_toml
from kvbus.core.topology.document import FIRST_EPOCH, Document
from kvbus.local.folder import LocalNode
from kvbus.node.topology_file import document_in
from kvbus.system.folders import write_durably
from kvbus.system.paths import exists


def newest_document(nodes: Sequence[LocalNode]) -> Document | None:
    """Return the newest topology document among the nodes, or None if no node has ever joined or left."""
    documents = [
        document for node in nodes if (document := _document(node)) is not None and document.epoch > FIRST_EPOCH
    ]
    return max(documents, key=lambda document: document.epoch, default=None)


def departed(nodes: Sequence[LocalNode], document: Document | None) -> list[LocalNode]:
    """Return the nodes that have left the cluster. Such a node would refuse to start."""
    return [] if document is None else [node for node in nodes if document.named(node.name) is None]


def refresh_join_addresses(node: LocalNode, nodes: Sequence[LocalNode]) -> None:
    """Set a node's ``join`` addresses to those of the current members, if the node needs them.

    A node whose data directory has no topology must find the cluster through its configuration. The update is needed
    because the members that are listed there may have left the cluster.
    """
    document = newest_document(nodes)
    if document is None or newest_document([node]) is not None or not exists(Path(node.config)):
        return
    others = [each for each in nodes if each.name != node.name and document.named(each.name) is not None]
    settings = read_toml(Path(node.config))
    cluster = dict(cast("Mapping[str, object]", settings.get("cluster", {})))
    founders = {founder.name for founder in document.founders}
    if others and ("join" in cluster or founders.isdisjoint(each.name for each in others)):
        cluster.pop("initial_members", None)
        cluster["join"] = [each.client for each in sorted(others, key=lambda each: not each.is_running())]
        write_durably(Path(node.config), tomli_w.dumps({**settings, "cluster": cluster}).encode())


def _document(node: LocalNode) -> Document | None:
    try:
        return document_in((Path(node.data_dir) / "topology.json").read_bytes())
    except OSError, ValueError, KeyError, TypeError, RecursionError:
        # Ignore an unreadable file here. The node itself reports what is wrong with it.
        return None
