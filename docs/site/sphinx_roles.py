"""A Griffe extension that converts the Sphinx markup in docstrings to Markdown, for the Python API reference."""

import re
from typing import Any

import griffe

_ROLE = re.compile(r":(?:attr|class|data|exc|func|meth|mod):`~?(?P<name>[\w.]+)`")


class SphinxRoles(griffe.Extension):
    """Turns each role into a link if the reference documents its target, and into a code span otherwise."""

    def on_instance(self, *, obj: griffe.Object, **_: Any) -> None:
        if obj.docstring:
            text = _ROLE.sub(lambda role: _reference(obj, role["name"]), obj.docstring.value)
            obj.docstring.value = text.replace("::\n", ":\n")


def _reference(scope: griffe.Object, name: str) -> str:
    # Griffe is still reading the module, so a name that is defined further down has no entry in the scope yet.
    if name.startswith("kvbus."):
        target = name
    elif name[0].isupper():
        first, dot, rest = name.partition(".")
        target = scope.module.imports.get(first, f"{scope.module.path}.{first}") + dot + rest
    else:
        target = f"{(scope if scope.is_class or scope.parent is None else scope.parent).path}.{name}"
    label = name.rpartition(".")[2] if name.startswith("kvbus.") else name
    return f'<autoref identifier="{target}" optional><code>{label}</code></autoref>'
