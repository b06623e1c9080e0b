"""The rule for comparing the ``[keyspaces]`` of two configuration files.

The topology document overrides the files for every keyspace that a command has added, changed, switched or dropped. A
file may omit such a keyspace, or describe it as it is or as it once was. Only the files define the other keyspaces, so
the files must agree on those.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import TypeGuard, cast

from kvbus.core.keyspace import CANCELLED, SWITCHED, Keyspace
from kvbus.core.topology.document import Document

Layouts = Mapping[str, str]
"""The ``Keyspace.layout`` of each keyspace in a configuration file, by name."""


def layouts_of(keyspaces: Mapping[str, Keyspace]) -> dict[str, str]:
    return {name: keyspace.layout for name, keyspace in keyspaces.items()}


def is_layouts(value: object) -> TypeGuard[Layouts]:
    """Return whether a value from another node is a map from text to text."""
    return type(value) is dict and all(
        type(text) is str for pair in cast("dict[object, object]", value).items() for text in pair
    )


def find_conflict(document: Document, files: Mapping[str, Layouts], *, is_stored: bool) -> str | None:
    """Describe a keyspace on which the files conflict and how to fix it, or return None if there is none.

    Args:
        document: The newest document that one of the nodes has.
        files: The file of each node, by the node's name.
        is_stored: Whether each node has stored a document. A node without one serves its file's keyspaces, so even
            equal files must then match ``document``.
    """
    stored = {keyspace.name: keyspace for keyspace in document.keyspaces}
    for name in sorted({name for file in files.values() for name in file}):
        layouts = {node: file.get(name) for node, file in sorted(files.items())}
        are_equal = len(set(layouts.values())) == 1
        if are_equal and is_stored:
            continue
        if name in stored or document.generation_of(name):
            for node, layout in layouts.items():
                if layout is not None and not _has_had(document, name, stored.get(name), layout):
                    fix = f"write {_settings(stored[name].layout)}" if name in stored else "remove the section"
                    return f"[keyspaces.{name}] has {_settings(layout)} on {node}, unlike the cluster; {fix} there"
        elif not are_equal:
            states = " but ".join(
                f"is missing on {node}" if layout is None else f"has {_settings(layout)} on {node}"
                for node, layout in layouts.items()
            )
            return (
                f"[keyspaces.{name}] {states}; start the node with the keyspaces that the cluster has, and then change "
                "them with kvbus keyspace"
            )
    return None


def _has_had(document: Document, name: str, current: Keyspace | None, layout: str) -> bool:
    """Return whether the current generation of a keyspace, or an earlier one, matches ``layout``."""
    earlier = [each for each in document.dropped if each.name == name and each.cause != CANCELLED]
    modes = [each.mode for each in earlier]
    if current is not None and all(each.cause == SWITCHED for each in earlier):
        return any(replace(current, mode=mode).layout == layout for mode in (current.mode, *modes))
    # The document records only the mode of a dropped keyspace.
    return layout.partition(" ")[0] in modes or (current is not None and current.layout == layout)


def _settings(layout: str) -> str:
    mode, *others = layout.split(" ")
    settings = ["typed = true" if word == "typed" else f'placement = "{word}"' for word in others]
    return ", ".join([f'mode = "{mode}"', *settings])
