"""Validators and serializers for changed copies of a type's core schema.

The codec needs three such variants. In one, an ``Iterable`` is a list. Another lacks the code with which a model
normalises its values, so that every change in its round trip is a loss. The third lacks only the hooks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from threading import RLock
from typing import TYPE_CHECKING, Any, cast

from kvbus.client.values.schema import HOOKS, NOT_SCHEMAS, Node, nodes

if TYPE_CHECKING:
    from pydantic_core import SchemaSerializer, SchemaValidator

Change = Callable[[dict[str, Any]], Node | None]
"""A function that changes a copy of one element. If it returns an element, that one is used with all its contents."""

_TEXT_RULES = ("strip_whitespace", "to_lower", "to_upper")
_building = RLock()


def build(root: Node, config: Any) -> tuple[SchemaValidator, SchemaSerializer]:
    """Return the validator and the serializer of a changed schema."""
    from pydantic_core import SchemaSerializer, SchemaValidator

    # For a class that is marked as complete, pydantic ignores the schema and reuses the class's own validator.
    with _building:
        classes: list[Any] = [each["cls"] for each in nodes(root) if "cls" in each]
        complete = [kind for kind in classes if kind.__dict__.get("__pydantic_complete__")]
        for kind in complete:
            kind.__pydantic_complete__ = False
        try:
            return SchemaValidator(cast("Any", root), config), SchemaSerializer(cast("Any", root), config)
        finally:
            for kind in complete:
                kind.__pydantic_complete__ = True


def with_lists(root: Node) -> Node:
    """Return the schema with a list for each ``Iterable``, which pydantic would validate only when it is iterated."""

    def change(node: dict[str, Any]) -> None:
        if node["type"] == "generator":
            node["type"] = "list"

    return cast("Node", _copy(root, change))


def without_own_code(root: Node) -> Node:
    """Return the schema without the validators, serializers and hooks that the application has added."""
    return cast("Node", _copy(root, _remove_own_code))


def without_hooks(root: Node) -> Node:
    """Return the schema without the hooks that complete a new instance."""

    def change(node: dict[str, Any]) -> None:
        for name in HOOKS:
            node.pop(name, None)

    return cast("Node", _copy(root, change))


def _remove_own_code(node: dict[str, Any]) -> Node | None:
    layers = [*_layers(node)]
    if any(map(_has_own_serializer, layers)) and any(map(_parses, layers)):
        # Together they define the JSON of a type, so the type cannot be stored without them.
        return node
    if _has_own_serializer(node):
        del node["serialization"]
    is_own = node["type"].startswith("function-") and _is_own(node["function"]["function"])
    # A plain validator replaces the declared type, whose schema remains only for serializing.
    if is_own and (inner := node.get("schema") or node.pop("serialization", {}).get("schema")):
        node.update(type="function-after", function={"type": "no-info", "function": _unchanged}, schema=inner)
    for name in (*HOOKS, *_TEXT_RULES):
        node.pop(name, None)
    if "config" in node:
        node["config"] = {key: each for key, each in node["config"].items() if not key.endswith(_TEXT_RULES)}
    return None


def _unchanged(value: object) -> object:
    return value


def _layers(node: Node) -> Iterator[Node]:
    """Yield the validators that wrap one type, and then that type."""
    yield node
    if node["type"].startswith("function-") and "schema" in node:
        yield from _layers(node["schema"])


def _parses(node: Node) -> bool:
    """Return whether an element is a validator that makes its own type out of the JSON."""
    if node["type"] == "function-after":
        return isinstance(node["function"]["function"], type)
    return bool(node["type"].startswith("function-"))


def _has_own_serializer(node: Node) -> bool:
    function = node.get("serialization", {}).get("function")
    return function is not None and not _is_from_pydantic(function)


def _is_own(validator: object) -> bool:
    """Return whether a validator is a rule of the application. A class as a validator constructs the value."""
    return not (isinstance(validator, type) or _is_from_pydantic(validator))


def _is_from_pydantic(function: object) -> bool:
    return (getattr(function, "__module__", None) or "").startswith("pydantic.")


def _copy(part: object, change: Change) -> object:
    if isinstance(part, list | tuple):
        children = [_copy(child, change) for child in cast("list[object]", part)]
        return children if isinstance(part, list) else tuple(children)
    if not isinstance(part, dict):
        return part
    node = dict(cast("Node", part))
    # A mapping of field names can have the key "type" too, but its value is then a schema.
    if not isinstance(node.get("type"), str):
        return {key: _copy(child, change) for key, child in node.items()}
    return change(node) or {key: child if key in NOT_SCHEMAS else _copy(child, change) for key, child in node.items()}
