"""Warnings about settings of the configuration file that the stored topology overrides.

A difference between the file and the topology is not necessarily a mistake: ``kvbus weight`` and ``kvbus keyspace set``
change the topology and leave the files as they are. A node therefore records the value that its file had before such a
change, and warns only if the file has been edited to a value that is not in effect.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from kvbus.config.node_config import NodeConfig
from kvbus.config.schema import ClusterSection
from kvbus.core.keyspace import Keyspace
from kvbus.core.keyspace_settings import LIMIT_SETTINGS, option_words
from kvbus.core.quorum import DEFAULT_QUORUM, LEVELS, is_same_quorum
from kvbus.core.topology import Member
from kvbus.core.topology.document import Document
from kvbus.core.topology.replication_factor import total_replicas
from kvbus.plugins import mode_capabilities

_FIXED = "it cannot be changed; restore it, or copy the data into a new cluster with kvbus dump and kvbus load"
_DEFAULTS = Keyspace(name="", r=DEFAULT_QUORUM, w=DEFAULT_QUORUM)
_ADDRESSES = ("client", "peer", "gossip")


class _Setting(NamedTuple):
    """A setting with its value in the file and the value that is in effect.

    ``original`` is the value that the file is assumed to have had before any edit. It is used only if no earlier start
    of the node recorded the file's value. A setting that ``was_reset`` causes a warning even without an edit.
    ``synonyms`` are the values that mean the same as the file's.
    """

    name: str
    in_file: object
    in_effect: object
    original: object
    advice: str
    was_reset: bool = False
    synonyms: Sequence[object] = ()


def ignored_settings(
    config: NodeConfig, document: Document, recorded: Mapping[str, str]
) -> tuple[list[str], dict[str, str]]:
    """Return a warning for each edited setting that has no effect, and the values to record for the next start.

    Args:
        config: The configuration as the file has it.
        document: The stored topology.
        recorded: The values that the previous start returned.
    """
    warnings: list[str] = []
    to_record: dict[str, str] = {}
    for setting in (*_cluster(config, document), *_members(config, document), *_keyspaces(config, document)):
        in_file, in_effect = _text(setting.in_file), _text(setting.in_effect)
        same = [in_file, *map(_text, setting.synonyms)]
        original = recorded.get(setting.name, _text(setting.original))
        if in_effect not in same and (original not in same or setting.was_reset):
            warnings.append(
                f"{setting.name} = {in_file} is ignored, because the cluster uses {in_effect}; {setting.advice}"
            )
        to_record[setting.name] = in_file if in_effect in same else original
    return [*warnings, *_switched_modes(config, document), *_membership(config, document)], to_record


def as_recorded(member: Member, recorded: Mapping[str, str]) -> Member:
    """Return another member with the addresses that this node's file gave it before any edit, if they are recorded."""
    names = {key: f"{_section_of(member)} {key}" for key in _ADDRESSES}
    return replace(member, **{key: json.loads(recorded[name]) for key, name in names.items() if name in recorded})


def _section_of(member: Member) -> str:
    return f"[cluster] initial_members: {member.name}'s"


def _cluster(config: NodeConfig, document: Document) -> Iterator[_Setting]:
    defaults = ClusterSection()
    fixed = {"partitions": len(document.owners), "raft_groups": document.raft_groups, "copysets": document.copysets}
    for key, value in fixed.items():
        # A node that joins may omit these settings.
        original = getattr(defaults, key) if config.join else value
        yield _Setting(f"[cluster] {key}", getattr(config, key), value, original, _FIXED)
    original = defaults.replicas if config.join else document.founding_replicas or document.replicas
    advice = "restore it; raise it with kvbus replicas, or move to a new cluster with kvbus dump and kvbus load"
    yield _Setting("[cluster] replicas", config.replicas, document.replicas, original, advice)


def _members(config: NodeConfig, document: Document) -> Iterator[_Setting]:
    founders = {member.name: member for member in document.founders}
    for member in config.members:
        node = document.named(member.name)
        if node is None:
            continue
        original = member if config.join else founders.get(member.name, member)
        section = "[node]" if config.join else _section_of(member)
        for key, advice in _member_advice(member, config).items():
            in_effect = getattr(document.entries[node].member, key)
            yield _Setting(f"{section} {key}", getattr(member, key), in_effect, getattr(original, key), advice)


def _member_advice(member: Member, config: NodeConfig) -> dict[str, str]:
    """Return how to change each setting of a member that the topology can override."""
    move = f"restore it, or decommission {member.name} with kvbus leave and let it join again with the new value"
    advice = {"weight": f"run kvbus weight {member.name} {member.weight:g}", "dc": move, "rack": move}
    if not config.join:
        advice["witness"] = _FIXED
    # A node announces its own new addresses when it starts.
    if member.name != config.name:
        advice |= dict.fromkeys(_ADDRESSES, f"change it in the file of {member.name} and restart that node")
    return advice


def _keyspaces(config: NodeConfig, document: Document) -> Iterator[_Setting]:
    stored, replicas = {keyspace.name: keyspace for keyspace in document.keyspaces}, total_replicas(config.replicas)
    for name, keyspace in config.keyspaces.items():
        is_current = document.was_switched(name) and stored[name].mode == keyspace.mode
        if document.generation_of(name) and not is_current:
            # The section may describe an earlier generation of the keyspace.
            continue
        for key in (*mode_capabilities(keyspace.mode).settings, *LIMIT_SETTINGS):
            value, in_effect = getattr(keyspace, key), getattr(stored.get(name, keyspace), key)
            advice = f"run kvbus keyspace set {name} {' '.join(option_words({key: value}))}"
            # A switch gives a setting its default, even if the file asks for another value.
            defaults = _synonyms(key, getattr(_DEFAULTS, key), replicas)
            is_overridden = key not in LIMIT_SETTINGS and in_effect in defaults and value not in defaults
            if was_reset := is_current and is_overridden:
                advice = f"a switch of modes resets this setting; {advice}"
            synonyms = _synonyms(key, value, replicas)
            yield _Setting(f"[keyspaces.{name}] {key}", value, in_effect, value, advice, was_reset, synonyms)


def _synonyms(key: str, value: object, replicas: int) -> list[object]:
    """Return the values of a keyspace's setting that mean the same as ``value``."""
    if key not in ("r", "w"):
        return [value]
    return [each for each in (*LEVELS, *range(1, replicas + 1)) if is_same_quorum(each, value, replicas)]


def ignored_modes(in_file: Mapping[str, Keyspace], document: Document) -> dict[str, str]:
    """Return the mode that a file names for each keyspace that has been switched to another one."""
    return {
        each.name: mode
        for each in document.keyspaces
        if (mode := in_file.get(each.name, each).mode) != each.mode and document.was_switched(each.name)
    }


def _switched_modes(config: NodeConfig, document: Document) -> Iterator[str]:
    """Warn about the keyspaces for which the file still names the mode from before a switch."""
    ignored = ignored_modes(config.keyspaces, document)
    for keyspace in document.keyspaces:
        if in_file := ignored.get(name := keyspace.name):
            yield (
                f'[keyspaces.{name}] mode = "{in_file}" is ignored, because the keyspace was switched; write mode = '
                f'"{keyspace.mode}", or run kvbus keyspace set {name} --mode {in_file}'
            )


def _membership(config: NodeConfig, document: Document) -> Iterator[str]:
    """Warn about edits to ``replicas`` and ``initial_members``.

    A node with an empty data directory computes the cluster's first topology from these settings.
    """
    if config.join:
        return
    if document.founding_replicas and config.replicas == document.replicas:
        yield (
            f"[cluster] replicas differs from the value that created the cluster, so the members would reject this "
            f"node if its data directory were emptied; restore replicas = {_text(document.founding_replicas)}"
        )
    known, listed = {entry.member.name for entry in document.entries}, [member.name for member in config.members]
    for name in listed:
        if name not in known:
            yield f"[cluster] initial_members lists {name}, which is not a member; start {name} with [cluster] join"
    # The initial members are the first entries. A later entry may reuse the name of a member that has left.
    for entry in document.entries[: len(document.founders)]:
        if not entry.is_gone and (name := entry.member.name) not in listed:
            yield f"[cluster] initial_members omits {name}, which is still a member; run kvbus leave {name}"


def _text(value: object) -> str:
    """Return a value as JSON. Only ``raft_groups`` can be None."""
    return "one per partition" if value is None else json.dumps(value, sort_keys=True, default=dict)
