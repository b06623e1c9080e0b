"""The configuration files of a local cluster's nodes."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import cast

from kvbus.config.data_centres import Sites
from kvbus.config.loader import load_config
from kvbus.config.schema import read_toml
from kvbus.errors import ConfigError
from kvbus.local.folder import ClusterFolder, LocalNode
from kvbus.local.toml_writer import toml_text
from kvbus.security.new_keys import make_cluster
from kvbus.system.text_files import decoded

_REPLICAS = 3
_RAFT_GROUPS = 8
# With this interval, two other members mark a killed node as down after about four seconds.
_GOSSIP_SECONDS = 0.5
KEYS = "keys"
"""The name of a local cluster's credentials directory, which is next to the nodes' directories."""
_MADE_HERE = ("node", "listen")
_DATA_DIR = "data"
# The mode of a keyspace that does not specify one.
_MODE = "ap"


def write_configs(
    nodes: Sequence[LocalNode],
    *,
    mode: str | None,
    extra: Path | None,
    environ: Mapping[str, str],
    insecure: bool = False,
    secure: bool = False,
    sites: Sites | None = None,
) -> None:
    """Write and validate each node's ``config.toml``.

    A node keeps its existing settings, except for those that are given again.

    Args:
        nodes: The nodes of the cluster.
        mode: The mode of the default keyspace. It takes precedence over ``extra``.
        extra: A TOML file whose settings are merged into every configuration.
        environ: The environment variables that apply during validation.
        insecure: Whether the nodes may listen on non-loopback addresses without credentials. This is meant for isolated
            networks.
        secure: Whether to secure the cluster. Credentials are generated unless its directory already has them.
        sites: The data centre of each node of a new cluster.

    Raises:
        ConfigError: A setting is invalid, or ``extra`` contains a generated setting. All files are unchanged.
        OSError: A file cannot be written. All files are unchanged.
    """
    added = {} if extra is None else _added(extra)
    if sites is not None:
        added = _merged({"cluster": {"replicas": dict(sites.replicas)}}, added)
    groups = _raft_groups(nodes)
    if mode is not None:
        added = _merged(added, {"keyspaces": {"default": {"mode": mode}}})
    if secure:
        added = _merged(added, {"security": {"keys": f"../{KEYS}"}})
        keys = nodes[0].folder.parent / KEYS
        if not keys.exists():
            make_cluster(keys)
    fresh = {node: Path(node.config).with_suffix(".toml.new") for node in nodes}
    places = [place for node in nodes for place in (Path(node.data_dir), node.folder)]
    made = [place for place in places if not place.exists()]
    try:
        for node, path in fresh.items():
            Path(node.data_dir).mkdir(parents=True, exist_ok=True)
            had = read_toml(Path(node.config)) if Path(node.config).exists() else {}
            settings = _merged(_merged(_defaults(node, groups, insecure), had), _addresses(node, nodes, had, sites))
            _write(path, toml_text(_merged(settings, added)))
            _check(path, environ, str(extra or node.config))
        for node, path in fresh.items():
            path.replace(node.config)
    except BaseException:
        for path in fresh.values():
            path.unlink(missing_ok=True)
        for place in made:
            with suppress(OSError):
                place.rmdir()
        raise


def _added(extra: Path) -> dict[str, object]:
    """Read the settings that a user adds for all nodes."""
    added = read_toml(extra)
    for section in _MADE_HERE:
        if section in added:
            raise ConfigError(f"{extra}: [{section}] is different on each node and made by cluster up; leave it out")
    for key in ("initial_members", "join"):
        if key in _table(added, "cluster"):
            raise ConfigError(f"{extra}: [cluster] {key} is made by cluster up; leave it out")
    return added


def _write(fresh: Path, text: str) -> None:
    try:
        fresh.write_text(text, encoding="utf-8")
    except OSError as error:
        # The error for a full disk contains no file name.
        raise OSError(error.errno, error.strerror, str(fresh)) from error


def _check(fresh: Path, environ: Mapping[str, str], source: str) -> None:
    try:
        load_config(fresh, environ)
    except ConfigError as error:
        # Name the user's file, which is the source of an invalid setting, rather than the generated file.
        raise ConfigError(str(error).replace(str(fresh), source, 1)) from None


def settled(place: ClusterFolder) -> list[LocalNode]:
    """Return a cluster's nodes, after pointing those of a moved or copied cluster to the data in its new directory.

    Raises:
        ConfigError: There is no cluster, or a node of a copy would use the data of the original cluster.
    """
    nodes = place.nodes()
    for node, earlier in zip(nodes, place.listed(), strict=True):
        if node.config != earlier.config:
            _use_own_data(node, earlier)
    return nodes


def _use_own_data(node: LocalNode, earlier: LocalNode) -> None:
    config = Path(node.config)
    if not config.exists():
        return
    # Replace the text exactly as it was written, so that the rest of the file is preserved.
    named, own = (toml_text({"data_dir": path}).strip() for path in (earlier.data_dir, _DATA_DIR))
    text = decoded(config.read_bytes())
    if named in text:
        config.write_text(text.replace(named, own, 1), encoding="utf-8")
    data_dir = Path(str(_table(read_toml(config), "node").get("data_dir", _DATA_DIR)))
    if data_dir.is_absolute() and Path(earlier.config).exists():
        raise ConfigError(
            f"{config}: [node] data_dir: {str(data_dir)!r} belongs to the cluster that this folder was copied from; "
            f"write data_dir = {_DATA_DIR!r}, and put a copy of the data there"
        )


def _raft_groups(nodes: Sequence[LocalNode]) -> dict[str, object]:
    """Return the ``raft_groups`` setting, which is the default only for a new cluster.

    An existing cluster keeps its value, or its lack of one, because stored data cannot change its Raft group.
    """
    made = next((Path(node.config) for node in nodes if Path(node.config).exists()), None)
    had = {"raft_groups": _RAFT_GROUPS} if made is None else _table(read_toml(made), "cluster")
    return {name: value for name, value in had.items() if name == "raft_groups"}


def _defaults(node: LocalNode, groups: Mapping[str, object], insecure: bool) -> dict[str, object]:
    return {
        "node": {"name": node.name, "data_dir": _DATA_DIR},
        "cluster": {"name": cluster_name(node.folder.parent), "replicas": _REPLICAS, **groups},
        "keyspaces": {"default": {"mode": _MODE}},
        "gossip": {"every_s": _GOSSIP_SECONDS},
        "faults": {"enabled": True},
        **({"security": {"insecure": True}} if insecure else {}),
    }


def _addresses(
    node: LocalNode, nodes: Sequence[LocalNode], had: Mapping[str, object], sites: Sites | None
) -> dict[str, object]:
    """Return the settings that depend on the nodes' ports. Members keep their data centres and racks.

    If the ports are unchanged, the file also keeps its ``initial_members`` or ``join`` list, because other nodes may
    have joined since it was written.
    """
    listen = {"client": node.client, "peer": node.peer, "gossip": node.gossip, "http": node.http}
    if _table(had, "listen") == listen:
        return {"listen": listen}
    entries = cast("Sequence[Mapping[str, object]]", _table(had, "cluster").get("initial_members", ()))
    places = {str(entry.get("name")): entry for entry in entries}
    if sites is not None:
        votes_alone = {name: {"witness": True} for name in sites.witnesses}
        places = {name: {"dc": dc, **votes_alone.get(name, {})} for name, dc in sites.dcs.items()}
    return {
        "node": _table(had, "node"),
        "listen": listen,
        "cluster": {
            "initial_members": [
                {**places.get(n.name, {}), "name": n.name, "client": n.client, "peer": n.peer, "gossip": n.gossip}
                for n in nodes
            ]
        },
    }


def _table(settings: Mapping[str, object], name: str) -> Mapping[str, object]:
    """Return a table of settings, or an empty one if it is missing."""
    found = settings.get(name)
    return cast("Mapping[str, object]", found) if isinstance(found, Mapping) else {}


def cluster_name(folder: Path) -> str:
    """Name the cluster after its folder, so that the data of two clusters cannot be mixed up."""
    return re.sub(r"[^A-Za-z0-9_.-]+", "-", folder.name)[:64].strip("-") or "local"


def _merged(base: Mapping[str, object], added: Mapping[str, object]) -> dict[str, object]:
    """Merge two configurations section by section. A setting in ``added`` takes precedence."""
    merged = dict(base)
    for name, section in added.items():
        mine = _table(base, name)
        if not isinstance(section, Mapping):
            merged[name] = section
        elif name == "keyspaces":
            merged[name] = {**mine, **_merged_keyspaces(mine, cast("Mapping[str, object]", section))}
        else:
            merged[name] = {**mine, **section}
    return merged


def _merged_keyspaces(base: Mapping[str, object], added: Mapping[str, object]) -> dict[str, object]:
    """Merge the keyspaces of ``added`` with their old settings. A keyspace whose mode changes loses its old ones."""
    merged = dict(added)
    for name, settings in added.items():
        mine = _table(base, name)
        mode = mine.get("mode", _MODE)
        if isinstance(settings, Mapping) and _table(added, name).get("mode", mode) == mode:
            merged[name] = {**mine, **settings}
    return merged
